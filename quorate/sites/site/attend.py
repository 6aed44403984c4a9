"""A long-running client that receives training offers, decides by its site's rules, and joins one run at a time."""

from __future__ import annotations

import asyncio
import os
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

from quorate.core import locks
from quorate.core.devices import check_options, describe_unused_gpu, resolve_device
from quorate.core.errors import QuorateError, RunError
from quorate.core.files import quote_path, write_atomically
from quorate.core.log import Problem
from quorate.core.settings import FederationSettings
from quorate.core.version import VERSION
from quorate.engines.grpc.renewal import while_renewing
from quorate.network.background import suppress_and_report
from quorate.network.channels import back_off
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.outage_log import OutageLog
from quorate.runs.federation.handshake import Log, log_to_stderr
from quorate.runs.federation.home import private_home
from quorate.sites.disclosure import violations
from quorate.sites.disclosure.refusals import FIXED_TEXT, appears_to_wait
from quorate.sites.home import rules as rule_files
from quorate.sites.home.promise import describe_promise
from quorate.sites.home.request import format_approval
from quorate.sites.home.rules import DELTA, Rules
from quorate.sites.home.site import Setup, Site, Training, now
from quorate.sites.protocol import Connection, Decision, Notice, Rejected, Report, _Unreachable
from quorate.sites.site import work
from quorate.sites.site.account_copies import AccountCopies
from quorate.sites.site.processes import Processes
from quorate.sites.site.remedies import add_remedy
from quorate.sites.site.request_text import announce_request
from quorate.sites.site.work import Place

_PAUSE, _LONGEST = 0.2, 30.0  # seconds before the next attempt to reach the server; they double
_POLL = 0.5  # seconds between two looks at what a person has decided
_PRELOADED = (  # what most trainings import, which takes longer than to decide about one
    *("quorate.programs.federated", "quorate.tasks.table", "quorate.runs.recipe.tables.privacy"),
    *("quorate.federated.secure_rounds", "quorate.privacy.secure_aggregation.key_holders"),
    *("quorate.training.optimizers", "dp_accounting.rdp", "dp_accounting.pld.privacy_loss_distribution"),
)
_ATTEMPTS = 3  # to take part in a training whose process ends without a result
_ENDED_EARLY = "the server has ended it early"
_UNDECIDED_ROWS = (
    "its rows, terms or sites are new or too similar to an earlier study's, or the rows are too few or don't fit"
    " (hint: ask the site's operator, whose log says which; or select more rows, or stay within an approved plan)"
)
_AGAIN = 60.0  # seconds after which this site looks again at data that it could not use
_ENDING = 5.0  # seconds for which the end of a training may be on its way, when the server does not offer it any more


class Attendant:
    """Takes part in the training runs of a federation that the site's rules allow.

    Args:
        bundle: path of the client's certificate bundle.
        home: the folder for the client's state, which persists across training runs.
        data: the site's data folder.
        rules: path of the site's rules file; it is read again when it changes.
        code: the folder of the site's copies of code that may run; None: there are none.
        log: is called with each event, as a line of text.
        device: the device to train on; overrides the rule `device`.
        threads: number of PyTorch threads for training; overrides the rule `threads`.
    """

    def __init__(
        self,
        bundle: Path,
        home: Path,
        data: Path,
        rules: Path,
        code: Path | None = None,
        log: Log = log_to_stderr,
        *,
        device: str | None = None,
        threads: int | None = None,
    ) -> None:
        """Set up a site's long-running client: validate device options, and load its certificate bundle."""
        check_options(device, threads)
        resolve_device(device)
        self._options = {name: value for name, value in (("device", device), ("threads", threads)) if value}
        self._place = Place(bundle, home, data, code)
        self._print = log
        self._identity = ClientIdentity.load(bundle)
        self.site = Site(home)
        self.connected = False
        """Whether the last attempt to reach the server succeeded."""
        self._rules_path = rules
        self._rules_time = 0.0
        self._rules: Rules | None = None
        self._open: dict[str, bool] = {}  # by the id of each training that waits or runs: whether it runs
        self._reasons = dict[str, str]()  # why trainings are over
        self._checked = dict[str, float]()  # when it was last decided about a training, by the loop's clock
        self._allowed = dict[str, Rules]()  # under which a training and its data were accepted, since this start
        self._asked = dict[str, Rules]()  # under which a person was asked, since this start
        self._failures = dict[str, int]()
        self._changed = asyncio.Event()
        self._copies = AccountCopies(self.site, self._identity, self._log)
        self._processes = Processes(work.__name__, *_PRELOADED)

    def _log(self, text: str, training: Training | None = None) -> None:
        """Write a line to the site's event log, and print it, prefixed with the training's name if given."""
        with suppress_and_report("writing the site's log", self._print):
            self.site.note(text, "" if training is None else training.id)
        self._print(text if training is None else type(text)(f"{training.name}: {text}"))

    def _log_promise(self, rules: Rules) -> None:
        """Print what protects people. The event log keeps it as an ordinary line, since nothing has gone wrong."""
        promise = describe_promise(rules)
        with suppress_and_report("writing the site's log", self._print):
            self.site.note(str(promise))
        self._print(promise)

    async def run(self) -> None:
        """Stay connected and take part in training runs until the server rejects this client.

        Raises:
            QuorateError: if the rules are not valid, or the client is rejected.
        """
        if (rules := self._read_rules()) is not None and rules.device is None:
            for hint in describe_unused_gpu('the rule device = "{}"'):
                self._print(hint)
        with ExitStack() as held:
            held.enter_context(private_home(self.site.home))
            self.site.create()
            try:
                held.enter_context(locks.lock_file(self.site.home / "attending", wait=False))
            except BlockingIOError as error:
                raise RunError(
                    f"another process attends with `{self.site.home}` already", "end that process first"
                ) from error
            if last := self.site.last_heartbeat():
                self._log(
                    Problem(f"started again: the previous process did not end properly; it was last active at {last}")
                )
            self.site.write_heartbeat()
            self._save_setup()
            self._check_home()
            if rules is not None:
                self._log_promise(rules)
            try:
                await while_renewing(self._attend(), self._identity, FederationSettings(), self._log)
            finally:
                self.site.remove_heartbeat()

    async def _attend(self) -> None:
        """Run the work, reporting and account-watching loops concurrently, until one of them fails."""
        tasks = [asyncio.create_task(each) for each in (self._work(), self._poll_server(), self._watch_account())]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _save_setup(self) -> None:
        """Save the site's identity, server addresses, and paths of data and rules in its home folder."""
        identity = self._identity
        data = self._place.data.absolute()
        rules = self._rules_path.absolute()
        self.site.set_up(
            Setup(
                client=identity.name,
                federation=identity.federation,
                server=identity.addresses,
                data=str(data),
                rules=str(rules),
                delta=DELTA if self._rules is None else self._rules.delta,
            )
        )

    def _check_home(self) -> None:
        """Bring the copies of the privacy account up to date, and report what is damaged."""
        for path in self.site.list_damaged():
            self._log(Problem(f"`{path}` is damaged: reports lack this training, unless the server offers it again"))
        self._copies.open()
        self._place = replace(self._place, account_copy=self._copies.local)

    def _read_rules(self) -> Rules | None:
        """Return the site's rules as they are now; None while their file is not valid.

        Raises:
            QuorateError: if they are not valid at the start.
        """
        with suppress(FileNotFoundError):
            changed = self._rules_path.stat().st_mtime
            if changed == self._rules_time:
                return self._rules
        try:
            changed = self._rules_path.stat().st_mtime if self._rules_path.exists() else 0.0  # before it is read
            before = self._rules
            self._rules = self._load_rules()
            is_first = not self._rules_time
            self._rules_time = changed
            if not is_first and before != self._rules:
                self._log("the rules have changed; they apply from now on, also to a running training run")
                self._log_promise(self._rules)
                self._save_setup()
                self._reset_decisions()
        except QuorateError as error:
            if not self._rules_time:
                raise
            with suppress(FileNotFoundError):
                self._rules_time = self._rules_path.stat().st_mtime
            if self._rules is not None:
                self._log(Problem(f"no training runs here until the rules are valid: {error.problem}"))
            self._rules = None
        return self._rules

    def _load_rules(self) -> Rules:
        """Read the rules, with this process's options in place of `device` and `threads`.

        Raises:
            QuorateError: if they are not valid, or name a device that this machine lacks.
        """
        rules = rule_files.load(self._rules_path).model_copy(update=self._options)
        resolve_device(rules.device, 'device = "{}"')
        return rules

    def _reset_decisions(self) -> None:
        """Put open training runs back into the state "offered", so that they are checked against the changed rules."""
        for id in self._open:
            training = self.site.load(id)
            if training is not None and (training.state in ("asked", "accepted") or training.can_be_checked_again):
                training.approved_by = training.approver
                training.state = "offered"
                self.site.save(training)

    # The connection

    async def _poll_server(self) -> None:
        """Repeatedly send this site's decisions to the server, and receive its training offers."""
        connection = Connection(self._identity, FederationSettings())
        outages = OutageLog(self._print)
        seen = -1
        attempt = 0
        heard = asyncio.get_running_loop().time()
        while True:
            with suppress_and_report("writing to the site's home", self._print):
                self.site.write_heartbeat()
            self._changed.clear()
            asking = asyncio.create_task(connection.report(self._copies.attach(self._build_report(seen))))
            changed = asyncio.create_task(self._changed.wait())
            try:
                await asyncio.wait([asking, changed], return_when=asyncio.FIRST_COMPLETED)
                if not asking.done():  # something has been decided: say it at once
                    continue
                notice = asking.result()
            except Rejected:
                raise
            except RunError as error:
                reason = error.reasons if isinstance(error, _Unreachable) else error.problem
                outages.record_failure(f"the server: {reason}", heard, None)
                if self.connected:
                    with suppress(OSError):
                        self.site.note(Problem(error.problem))
                self.connected = False
                await back_off(attempt, _PAUSE, _LONGEST)
                seen = -1
                attempt = attempt + 1
                continue
            finally:
                for task in (asking, changed):
                    task.cancel()
                await asyncio.gather(asking, changed, return_exceptions=True)
            if not self.connected:
                self._log(f"connected to federation `{self._identity.federation}` as `{self._identity.name}`")
                self.connected = True
            heard = asyncio.get_running_loop().time()
            attempt = 0
            seen = notice.revision
            with suppress_and_report("storing the server's offers", self._print):
                self._copies.receive(notice)  # before anything is decided
                self._handle_notice(notice)

    async def _watch_account(self) -> None:
        """Send the server a new copy of the privacy account soon after each change."""
        while True:
            await asyncio.sleep(_POLL)
            if self._copies.has_changed():
                self._changed.set()

    def _build_report(self, seen: int) -> Report:
        """Build the report of this site's decisions on the waiting and running training runs."""
        found = {id: training for id in self._open if (training := self.site.load(id)) is not None}
        decided = {
            id: self._build_decision(each)
            for id, each in found.items()
            if each.state not in ("offered", "cancelled") and (each.state != "accepted" or id in self._allowed)
        }
        return Report(seen=seen, known=tuple(found), decisions=decided, quorate=VERSION)

    def _build_decision(self, training: Training) -> Decision:
        """Return what the server hears of a training run's state."""
        why = training.why
        if appears_to_wait(self.site, self._rules, training):
            return Decision(state="asked", why=_UNDECIDED_ROWS if why == FIXED_TEXT else why)
        if training.state == "failed" or (training.state == "refused" and training.decided_by == "rules"):
            why = add_remedy(why)
        return Decision.model_validate({"state": training.state, "why": why})

    def _handle_notice(self, notice: Notice) -> None:
        """Store the offers in a server's notice, and close the training runs that are no longer offered."""
        self._reasons |= notice.over
        for offer in notice.trainings:
            training = self.site.load(offer.id)
            if training is None and offer.recipe:
                write_atomically(self.site.recipe(offer.id), offer.recipe.encode())
                training = self._restore_from_logs(Training(id=offer.id, name=offer.name, offered=now()))
                self.site.save(training)
                self._log("offered", training)
            elif training is not None and offer.id not in self._open and training.can_be_checked_again:
                training.state = "offered"  # the data or the rules may have changed since
                self.site.save(training)
        before = self._open
        self._open = {offer.id: offer.running for offer in notice.trainings if self.site.load(offer.id) is not None}
        for training in self.site.trainings():
            if training.id not in self._open:
                self._close_withdrawn_offer(training, training.id in before)

    def _restore_from_logs(self, training: Training) -> Training:
        """Fill in a new training record from the site's logs, in case its earlier record was lost or damaged."""
        sent = [each for each in self.site.sent_messages() if each.get("training") == training.id]
        training.started = min((str(each.get("time", "")) for each in sent), default="")
        training.accounted = bool(sent) and all("protection" in each for each in sent)
        for event in (each for each in self.site.events() if each.get("training") == training.id):
            decision, _, who = str(event.get("text")).partition(" by ")
            if decision == "refused" and who:
                training.state = "refused"
                training.decided_by = who
                training.why = "a person at this site has refused"
            elif decision == "approved":
                training.state, training.decided_by, training.why = "offered", "", ""  # is asked again
        return training

    def _close_withdrawn_offer(self, training: Training, before: bool) -> None:
        """Mark a training run that is no longer offered as refused, cancelled or ended.

        A running one is handled by `_train`.
        """
        if training.state == "offered" and training.decided_by == "rules" and training.why and not training.started:
            training.state = "refused"  # and waited to be checked again
            self.site.save(training)
            return
        if training.state in ("offered", "asked", "accepted"):
            training.state = "cancelled"
            training.why = "the server does not offer it any more"
        elif training.state == "training" and not before:  # it was over when this process began
            training.state = "ended"
            training.why = self._why_over(training)
            training.ended = now()
        else:
            return
        self.site.save(training)
        self._log(training.why, training)
        if training.state == "ended":
            work.write_report(self._place, training.id)

    def _why_over(self, training: Training) -> str:
        """Return the message that the server has ended a training run early, with its reason if it gave one."""
        why = self._reasons.get(training.id, "")
        return f"{_ENDED_EARLY}: {why}" if why else _ENDED_EARLY

    # The work

    async def _work(self) -> None:
        """Loop forever: decide on offered training runs, and take part in accepted ones."""
        said = dict[str, Decision]()
        while True:
            if (decisions := self._build_report(0).decisions) != said:  # also by a person
                said = decisions
                self._changed.set()
            rules = self._read_rules()
            with suppress_and_report("taking part in trainings", self._log):
                if rules is not None and (training := self._next_training(rules)) is not None:
                    await (self._decide if self._needs_decision(training, rules) else self._train)(training, rules)
                    continue
            await asyncio.sleep(_POLL)

    def _next_training(self, rules: Rules) -> Training | None:
        """Return a running training run that waits for this site, else one that needs a decision, else None."""
        known = [training for id in self._open if (training := self.site.load(id)) is not None]
        for each in known:
            if self._open[each.id] and each.state in ("accepted", "training"):
                return each
        return next((each for each in known if self._needs_decision(each, rules)), None)

    def _needs_decision(self, training: Training, rules: Rules) -> bool:
        """Return whether a training run is new, or was decided under other rules or before its data could be read."""
        if training.state in ("accepted", "asked"):
            known = self._allowed if training.state == "accepted" else self._asked
            return training.id not in known or not known[training.id].binds_like(rules)
        return training.state == "offered" or self._should_recheck(training)

    def _should_recheck(self, training: Training) -> bool:
        """Return whether to recheck a training run refused for a temporary obstacle, such as a missing file."""
        since = asyncio.get_running_loop().time() - self._checked.get(training.id, 0.0)
        return training.state == "refused" and training.why.startswith(violations.UNABLE) and since > _AGAIN

    async def _decide(self, training: Training, rules: Rules) -> None:
        """Check a training run against the rules in a separate process, and log the decision."""
        before = training.state, training.why
        self._checked[training.id] = asyncio.get_running_loop().time()
        self._allowed.pop(training.id, None)
        status = await self._processes.run(work.decide, self._place, training.id, rules)
        decided = self.site.load(training.id)
        if decided is None or (status and decided.state != "refused"):
            training.approved_by = training.approver
            training.decided_by = "rules"
            training.state = "refused"
            training.why = f"{violations.UNABLE}the recipe can't be checked here"
            self.site.save(training)
            decided = training
        has_checked_plan = decided.plan and decided.files
        if decided.state == "asked":
            self._asked[training.id] = rules
        elif decided.state == "accepted" and (rules.approve == "rules" or training.approver or has_checked_plan):
            self._allowed[training.id] = rules  # not if a person has approved it just now, before its data were read
        if decided.warning and decided.state != "refused":
            self._log(Problem(decided.warning), decided)
        if (decided.state, decided.why) == before:
            return
        if decided.state == "refused":
            prefix = "" if decided.is_waiting else "refused: "
            self._log(Problem(f"{prefix}{decided.details or decided.why}"), decided)
            self._log_unreported_refusal(decided)
        elif decided.state == "asked":
            self._log_question(decided)
        elif decided.state == "accepted":
            self._log(f"accepted by {'the rules' if decided.decided_by == 'rules' else decided.decided_by}", decided)

    def _log_question(self, training: Training) -> None:
        """Log that a training run is waiting for manual approval, with the command that approves it."""
        command = format_approval(self.site, training)
        self._print(f"{training.name}: {announce_request(self.site, training.id)}")
        if training.why:
            self._log(training.why, training)
        self._log(Problem(f"waits for you: {command}"), training)

    def _log_unreported_refusal(self, training: Training) -> None:
        """Tell the operator if the server waits for a run that the rules have refused."""
        if not training.is_waiting and appears_to_wait(self.site, self._rules, training):
            command = f"quorate federation approve {quote_path(self.site.home)} {training.id} --refuse"
            text = f"the server waits for you, as an automatic refusal could reveal a person. To tell it: {command}"
            self._log(Problem(text), training)

    async def _train(self, training: Training, rules: Rules) -> None:
        """Take part in a training run in a separate process, until it ends, is withdrawn, or the rules change."""
        training.accounted = training.accounted or not training.started
        training.state = "training"
        training.started = training.started or now()
        self.site.save(training)
        self._log("takes part", training)
        self._changed.set()
        share = min(1.0, rules.cpu * (os.cpu_count() or 1) / rules.threads)  # of the time
        process = asyncio.create_task(self._processes.run(work.train, self._place, training.id, rules, share=share))
        try:
            while not process.done() and self._open.get(training.id, False) and self._rules_unchanged(rules):
                await asyncio.wait([process], timeout=_POLL)
            if self._rules_unchanged(rules):
                await asyncio.wait([process], timeout=_ENDING)  # the end of the training is on its way
        finally:
            process.cancel()
            (status,) = await asyncio.gather(process, return_exceptions=True)
        ended = self.site.load(training.id) or training
        if ended.state == "training" and not self._rules_unchanged(rules):
            self._log("interrupted, to be checked against the new rules", ended)
        elif ended.state == "training":
            self._handle_unfinished(ended, status)
        elif ended.state == "asked":
            self._asked[ended.id] = rules
            if ended.warning:
                self._log(Problem(ended.warning), ended)
            self._log_question(ended)
        elif ended.state == "refused":
            self._log_unreported_refusal(ended)
        elif ended.state == "ended":
            accuracy = ended.measures.get("accuracy")
            self._log("ended" + ("" if accuracy is None else f": test accuracy {accuracy:.4f}"), ended)
        if ended.state in ("ended", "failed", "refused") and not self._has_report(ended):  # its process had no time
            await asyncio.to_thread(work.write_report, self._place, ended.id)

    def _has_report(self, training: Training) -> bool:
        """Return whether the officer's report on a training run is at least as new as the run's record."""
        report = self.site.report(training)
        record = self.site.recipe(training.id).with_suffix(".json")
        return report.exists() and report.stat().st_mtime_ns >= record.stat().st_mtime_ns

    def _rules_unchanged(self, rules: Rules) -> bool:
        """Return whether the site's current rules are as binding as the `rules` under which a training run started."""
        current = self._read_rules()
        return current is not None and current.binds_like(rules)

    def _handle_unfinished(self, training: Training, status: object) -> None:
        """Handle a training process that ended without a result, because the server stopped or the process crashed."""
        if training.id not in self._open:
            training.state = "ended"
            training.why = self._why_over(training)
            training.ended = now()
            self._log(Problem(training.why), training)
        elif not self._open[training.id]:
            training.state = "accepted"
            self._log("the server has interrupted it", training)
        else:
            failures = self._failures[training.id] = self._failures.get(training.id, 0) + 1
            what = f"its process has ended with status {status}"
            if failures >= _ATTEMPTS:
                training.state = "failed"
                training.why = f"{what}, {failures} times"
                training.ended = now()
            self._log(Problem(training.why or f"{what}; it begins again"), training)
        self.site.save(training)
