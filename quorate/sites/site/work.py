"""What a site computes for a training: whether it may take part, and its part. Both run in processes of their own.

They leave their results in the site's home folder. No data are read and no model is loaded before the rules, and if
they say so a person, have approved the recipe.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.core.errors import DataError, Forbidden, QuorateError
from quorate.core.files import parsed_toml
from quorate.core.log import Problem, log_to_stderr
from quorate.core.version import VERSION
from quorate.engines.grpc.protocol import ReplyHeader
from quorate.federated.client import client_of
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.signals import run_until_signal
from quorate.runs.federation.client import run_client
from quorate.runs.federation.common_task import is_settled
from quorate.runs.federation.handshake import training_of
from quorate.runs.federation.home import private_home
from quorate.runs.recipe.readers import MEASURES, readers
from quorate.runs.recipe.recipe import Recipe, resolve
from quorate.sites.officer import report as officer_report
from quorate.sites.site import violations
from quorate.sites.site.account import Account, compute_spent
from quorate.sites.site.exit_gate import SiteGate
from quorate.sites.site.limits import Forecast
from quorate.sites.site.redaction import redact
from quorate.sites.site.rules import RuleBroken, Rules
from quorate.sites.site.site import Site, Spent, Training, now
from quorate.sites.site.usage import Usage, measure_rows, measure_usage
from quorate.tasks.columns.counting import own_columns
from quorate.tasks.data import readable
from quorate.tasks.data_gate import DataGate, DataRefused, DataRules, list_pretrained_models
from quorate.tasks.data_gate.guard import guard_data

if TYPE_CHECKING:
    from quorate.tasks.columns.shared import SharedColumn

COLUMNS = "columns"
"""Kind of the message by which a site describes its columns before a training."""
_LONGEST = 2000  # characters of a reason


@dataclass(frozen=True)
class Place:
    """Where a site has what a training needs.

    Args:
        bundle: the client's identity.
        home: its home folder.
        data: its data folder.
        code: the folder of its copies of code that may run; None: there are none.
        account_copy: the copy of its privacy account outside the home; None: there is none.
    """

    bundle: Path
    home: Path
    data: Path
    code: Path | None = None
    account_copy: Path | None = None

    @property
    def site(self) -> Site:
        """What the site keeps."""
        return Site(self.home)

    def open_account(self) -> Account:
        """Return the site's privacy account, after its copies and the trainings of version 0.3 are merged.

        Raises:
            DataError: if it is damaged.
        """
        account = Account(self.home, self.account_copy)
        account.add(self.site.rebuild_account())
        return account


def decide(place: Place, id: str, rules: Rules) -> None:
    """Decide whether a site takes part in a training, or has to ask a person, and store it."""
    training, recipe = place.site.load(id), None
    assert training is not None
    training.approved_by, training.why, training.details, training.warning = training.approver, "", "", ""
    with private_home(place.home):
        try:
            recipe = _check_recipe(place, rules, training)
            if rules.approve == "ask" and not training.approved_by:
                training.state, training.decided_by = "asked", ""
            else:
                with _guard(place, rules) as gate:
                    _check_data(place, rules, training, recipe, gate)
                training.state, training.decided_by = "accepted", training.approved_by or "rules"
        except QuorateError as error:
            _note_error(training, error, recipe)
            if training.state == "failed":
                training.why = f"{violations.UNABLE}{training.why}"[:_LONGEST]
            training.state, training.decided_by = "refused", "rules"
        if not (training.state == "accepted" and training.approved_by and training.decided):
            training.decided = now()
        latest = place.site.load(id)
        if latest is None or latest.state != "refused" or latest.can_be_checked_again:  # or a person was quicker
            place.site.save(training)


def _note_error(training: Training, error: QuorateError, recipe: Recipe | None) -> None:
    """Note that a rule or an error ends a training here.

    Args:
        recipe: None if no data have been read, so that the server may read the whole error.
    """
    training.why = (error.problem if recipe is None else redact(error, recipe))[:_LONGEST]
    whole = f"{error.problem}; {error.hint}" if error.hint else error.problem
    training.details = "" if training.why == error.problem[:_LONGEST] else whole[:_LONGEST]
    if isinstance(error, Forbidden | DataRefused):
        training.state, training.decided_by = "refused", "rules"
    else:
        training.state = "failed"


def _check_recipe(place: Place, rules: Rules, training: Training) -> Recipe:
    """Return a training's recipe with this site's own settings, and note what it is about; no data are read.

    Raises:
        RuleBroken: if it breaks rules.
    """
    if rules.until is not None and date.today() > rules.until:
        raise RuleBroken(violations.describe_expiry(rules))
    try:
        whole = parsed_toml(place.site.recipe(training.id).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise DataError("its copy of the recipe is missing or damaged", "ask the operator to repeat it") from error
    _refuse(list(violations.of_text(whole, rules, place.code)))
    whole.pop("availability", None)  # only a server uses it, and it may name a file
    recipe = resolve(whole, training.name, place.code or place.home / "code")  # not the home: it holds secrets
    own: dict[str, object] = {"hours": rules.hours, "line": rules.line}
    if rules.limits_epsilon:  # by many comparisons, a server could find exact quantiles
        own["compare_data"] = False
    recipe = replace(recipe, federation=recipe.federation.model_copy(update=own))
    task = recipe.tables["task"]
    training.task, training.purpose = task["name"], recipe.federation.purpose
    training.epsilon, training.readers = violations.epsilon_of(recipe), readers(recipe, recipe.workers)
    if rules.limits_epsilon:  # which the exit gate withholds
        training.readers = {who: what.replace(MEASURES, "") for who, what in training.readers.items()}
    named = violations.files_of(task), violations.columns_of(task), list_pretrained_models(task)
    training.named = {key: tuple(each) for key, each in zip(("files", "columns", "models"), named, strict=True) if each}
    entries = place.open_account().read().values() if rules.epsilon_year is not None else ()
    old = compute_spent((each for each in entries if not each.is_recent), rules.delta).total
    _refuse(list(violations.of_recipe(recipe, rules, Spent(old, old))))
    if not recipe.privacy.example_noise_multiplier:  # whose cost depends on the data
        _check_budget(place, rules, training, recipe, Usage(0, 0, 1))
    return recipe


def _refuse(broken: Sequence[str]) -> None:
    if broken:
        raise RuleBroken("; ".join(broken))


def _check_budget(place: Place, rules: Rules, training: Training, recipe: Recipe, usage: Usage) -> None:
    """Refuse a training that the site's account has no room for, unless it has begun: then the exit gate ends it."""
    if not rules.limits_epsilon:
        return
    entries = place.open_account().read().values()
    if all(each.training != training.id for each in entries):
        forecast = Forecast(recipe, training.id, entries, usage.samples, usage.samples_per_person)
        problem, training.warning = forecast.judge(rules)
        _refuse([problem] if problem else [])


@contextmanager
def _guard(place: Place, rules: Rules) -> Iterator[DataGate]:
    """Let tasks read the site's data, within its rules."""
    own = [place.home, place.bundle, place.code, place.account_copy, place.site.setup.rules]
    private = tuple(Path(each) for each in own if each)  # which may lie in the data folder
    allowed = DataRules(place.data, rules.files, rules.columns, rules.never, rules.person, rules.models, private)
    with readable(), guard_data(allowed) as gate:
        yield gate


def _check_data(place: Place, rules: Rules, training: Training, recipe: Recipe, gate: DataGate) -> None:
    """Load the task as the training will, and note what it reads.

    Raises:
        QuorateError: if it can't be loaded, or breaks rules.
    """
    usage = None
    if not is_settled(recipe):
        usage = measure_rows(gate, *own_columns(recipe.tables["task"], recipe.folder, place.data))
    try:
        loaded = training_of(recipe, place.data)
        loaded.task.train.require_all()
        clients = client_of(recipe.program, loaded, recipe.exchange, recipe.workers)
        usage = measure_usage(gate, clients, ClientIdentity.load(place.bundle).number, loaded.shards[0])
    except QuorateError as error:  # until the sites agree, one that has a single class can't load the task alone
        if usage is None or isinstance(error, DataRefused):
            raise
    _note_data(training, rules, gate, usage)
    _refuse(list(violations.of_data(usage.people, training.people, rules)))
    if recipe.privacy.example_noise_multiplier:
        _check_budget(place, rules, training, recipe, usage)
    if gate.unknown:
        names = ", ".join(f"`{name}`" for name in gate.unknown)
        misspelt = f"the rules name the column {names}, which its files don't have"
        training.warning = "; ".join(filter(None, (misspelt, training.warning)))


def _note_data(training: Training, rules: Rules, gate: DataGate, usage: Usage) -> None:
    """Copy the data gate's record into that of a training."""
    training.rows, training.people = usage.samples, usage.people if rules.person else None
    training.files, training.models = dict(gate.files), tuple(gate.models)
    training.columns, training.withheld = tuple(gate.columns), tuple(gate.withheld)


def train(place: Place, id: str, rules: Rules) -> None:
    """Take part in a training until its end, or a signal; see `take_part`."""
    run_until_signal(take_part(place, id, rules))


async def take_part(place: Place, id: str, rules: Rules) -> None:
    """Take part in a training until its end, and store how it has ended. The rules are checked again first."""
    training, recipe = place.site.load(id), None
    assert training is not None
    record = _Recorder(place, rules, training)
    with private_home(place.home):
        try:
            recipe = _check_recipe(place, rules, training)
            if rules.approve == "ask" and not training.approver:
                training.state, training.decided_by = "asked", ""
                place.site.save(training)
                return
            account, identity = place.open_account(), ClientIdentity.load(place.bundle)
            training.accounted, training.quorate, training.ended = True, VERSION, ""
            place.site.save(training)
            with _guard(place, rules) as data:
                gate = record.create_gate(recipe, account, data)
                training.measures = await run_client(
                    identity, recipe, place.home, data=place.data, log=record.log, sends=record.note_reply, gate=gate
                )
            training.state, training.why, training.details = "ended", "", ""
        except QuorateError as error:
            training.approved_by = training.approver
            _note_error(training, error, recipe)
            what = "its rules end this site's part" if training.state == "refused" else "this site's part has failed"
            record.log(Problem(f"{what}: {training.details or training.why}"))
        training.ended = now()
        place.site.save(training)
        write_report(place, id)


def write_report(place: Place, id: str) -> None:
    """Write the report to the data protection officer on a training, if something of it has left the site."""
    training = place.site.load(id)
    if training is None or not place.site.sent_in(id):
        return
    try:
        with private_home(place.home):
            page, _ = officer_report.write(place.home, id, to=place.site.report(training))
        _log(place.site, training, f"the data protection officer's report: {page}")
    except (QuorateError, OSError) as error:
        _log(place.site, training, Problem(f"the data protection officer's report can't be written: {error}"))


def _log(site: Site, training: Training, text: str) -> None:
    site.note(text, training.id)
    log_to_stderr(type(text)(f"{training.name}: {text}"))


class _Recorder:
    """Stores what the two gates have let pass in a training, before it is sent."""

    def __init__(self, place: Place, rules: Rules, training: Training) -> None:
        self._site, self._rules, self._training = place.site, rules, training
        self._began, self._knows_run = time.time(), False
        self._gate: SiteGate | None = None

    def log(self, text: str) -> None:
        """Add a line to the site's log."""
        _log(self._site, self._training, text)

    def create_gate(self, recipe: Recipe, account: Account, data: DataGate) -> SiteGate:
        """Return the training's exit gate, whose messages are recorded here."""

        def note_data(usage: Usage) -> None:
            _note_data(self._training, self._rules, data, usage)
            self._site.save(self._training)

        id = self._training.id
        self._gate = SiteGate(self._rules, recipe, id, account, data, self.log, note_data, self._note_columns)
        return self._gate

    def _note_columns(self, shared: Sequence[SharedColumn]) -> None:
        content = json.dumps([each.model_dump(mode="json", exclude_defaults=True) for each in shared]).encode()
        self._note(round=0, kind=COLUMNS, bytes=len(content), sha256=hashlib.sha256(content).hexdigest(), numbers={})

    def note_reply(self, reply: ReplyHeader) -> None:
        """Record a reply that has passed the exit gate."""
        self._note(
            round=reply.round, kind=reply.what, bytes=reply.bytes, sha256=reply.sha256, numbers=dict(reply.numbers)
        )
        if not self._knows_run and (run := _newest_run(self._site.home, self._began)):
            self._training.run, self._knows_run = run, True  # now, as nobody knows how this will end
            self._site.save(self._training)

    def _note(self, **facts: object) -> None:
        assert self._gate is not None
        passage = self._gate.last
        self._site.note_sent(self._training.id, **facts, people=passage.people, protection=passage.protection)


def _newest_run(home: Path, since: float) -> str:
    """Return the folder of the run that has changed last, and not before a time; "" if there is none."""
    changed = {path.stat().st_mtime: path.name for path in home.glob("[0-9a-f]" * 32)}
    return changed[max(changed)] if changed and max(changed) >= since else ""
