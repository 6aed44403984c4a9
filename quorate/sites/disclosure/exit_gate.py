"""The gate that every outgoing message of a site passes: it tracks the people behind each one, and its protection.

It enforces the site's rules on the samples that are used and the noise that is added, not on what the recipe declares.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import date
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.log import Problem
from quorate.core.trees import Tree
from quorate.federated import InMemoryReply
from quorate.federated.client import Client, ClientTask
from quorate.federated.evaluation import ClientTestData
from quorate.federated.protected_updates import NAME as PROTECTED
from quorate.federated.protected_updates import OPENING
from quorate.federated.scoring import SCORING, is_score
from quorate.federated.statistics import MASKS, is_query
from quorate.federated.statistics.messages import CLEAR, MASKED, OWN, REASONS, SITES, Reason, hash_query
from quorate.federated.statistics.site import withhold
from quorate.federated.validation.remote_evaluation import WITHHELD
from quorate.privacy.differential.ledger import Charge
from quorate.privacy.secure_aggregation import KINDS, Refused
from quorate.runs.federation.common_task import is_counting
from quorate.runs.federation.exit_gate import Compute, Describe, ExitGate
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure import study_rules, violations
from quorate.sites.disclosure.overlaps.guard import OverlapChecks
from quorate.sites.disclosure.pinned_keys import compute_among_members
from quorate.sites.disclosure.redaction import redact
from quorate.sites.disclosure.refusals import conceal, refuse_selection
from quorate.sites.disclosure.requests.column_uses import describe_columns
from quorate.sites.disclosure.requests.content_rules import find_support, judge_support
from quorate.sites.disclosure.study_rows import make_site_completion
from quorate.sites.disclosure.training import update_rules
from quorate.sites.disclosure.training.model_inputs import protect_inputs
from quorate.sites.disclosure.training.sharp_inputs import require_reviewed_inputs
from quorate.sites.home import costs
from quorate.sites.home.account import Account, Entries, Entry, today
from quorate.sites.home.limits import describe_excess
from quorate.sites.home.rules import RuleBroken, Rules
from quorate.sites.home.usage import Usage, measure_rows, measure_usage
from quorate.statistics import Contribution, Disclosure, Statistic
from quorate.statistics.disclosure.answers.predictions import is_evaluation
from quorate.statistics.disclosure.measures import MeasuredRows
from quorate.statistics.inputs.recoding import asks_for_true_values
from quorate.tasks import Data
from quorate.tasks.data_gate import DataGate
from quorate.tasks.people.grouping import order_group_sizes

if TYPE_CHECKING:
    from quorate.tasks.columns import ByName
    from quorate.tasks.columns.kinds import Column
    from quorate.tasks.columns.shared import SharedColumn

SECURE_AGGREGATION, OWN_NOISE, SERVER_NOISE = "secure aggregation", "noise of this site", "noise of the server"
"""What may protect a message, as the list of sent messages names it."""
OPENED = "an opening that only this site's auditor can read"
"""What a masked update carries besides, if the training has audits."""
ENCRYPTED_ROWS = "encryption of the rows that it holds"
"""The protection of an upload of encrypted proofs that holds the site's rows."""
DERIVABLE = "it can derive this site's own sums"
"""What the content of a masked statistic says about the server, if the statistic separates the sites."""
_NO_ANSWER = "no answer, only the reason why this site withholds it"


@dataclass(frozen=True)
class Passage:
    """The gate's record of a message that it has released.

    Args:
        people: The number of people whose data the message depends on; None if it does not depend on the data.
        protection: The names of the protections that apply to the message.
        content: What an answer to a query for a statistic holds, as a noun phrase; "" for other messages.
    """

    people: int | None = None
    protection: tuple[str, ...] = ()
    content: str = ""


class SiteGate(ExitGate):
    """Enforces a site's rules on everything that leaves the site during one training run.

    Args:
        recipe: The training run's recipe.
        training: The training run's id.
        data: The gate through which its task reads the site's data.
        log: Is called with each line for the site's own log.
        admitted: Is called when the training's task is loaded and may connect.
        sends_columns: Is called with the description of the site's columns before it is sent.
        queries: The file in which the answered queries for statistics are counted; None: they are counted in memory.
        overlaps: Compares the people behind messages with those of earlier runs; None: the site remembers none.
    """

    _has_rules = True

    def __init__(
        self,
        rules: Rules,
        recipe: Recipe,
        training: str,
        account: Account,
        data: DataGate,
        log: Callable[[str], None],
        admitted: Callable[[Usage], None] = lambda usage: None,
        sends_columns: Callable[[Sequence[SharedColumn]], None] = lambda shared: None,
        queries: Path | None = None,
        overlaps: OverlapChecks | None = None,
    ) -> None:
        """Set up the gate that enforces a site's rules on all outgoing messages of one training run."""
        self._rules, self._recipe, self._training, self._account, self._data = rules, recipe, training, account, data
        self._log, self._admitted, self._sends_columns = log, admitted, sends_columns
        self.last = Passage()
        """The message that has passed last."""
        self.task_settings = recipe.tables["task"]
        """The [task] that was admitted, with what the server has settled."""
        self._counts_rows = rules.min_cell > 1 and violations._counts_rows(recipe, rules)
        if rules.members is not None:
            self.pinned_keys = frozenset(map(bytes.fromhex, rules.members))
        self._noise = list[Charge]()  # that has been added to the message in preparation
        self._clients: Client | None = None
        self._rows = Usage(0, 0, 1)  # that the counts before the training rest on
        self._usage = self._rows
        self._counts_are_paid: bool | None = None  # None: the training's own task is loaded
        self._no_measures = ""  # why measures of a model's quality stay at the site
        self._scores_true_rows = True
        self._queries = study_rules.AnsweredQueries(queries)
        self._overlaps = overlaps or OverlapChecks()
        self._has_true_values = False
        self._computed = list[tuple[Statistic, Contribution]]()  # the answer in preparation
        self._bound: Callable[[], study_rules.PeopleBound] = lambda: study_rules.PeopleBound((0,))
        self._logged = set[str]()  # lines on statistics

    def note_noise(self, charges: Sequence[Charge]) -> None:
        """Record the privacy charges of noise that was added to the message in preparation."""
        self._noise += charges

    def release_error(self, error: QuorateError) -> str:
        """Return a redacted text of the error that may be sent to the server."""
        return redact(conceal(error, self._data), self._recipe)

    def release_columns(self, columns: ByName[Column], target: str, describe: Describe) -> list[SharedColumn]:
        """Return the column descriptions that may leave the site, after checking rules and charging privacy."""
        rows = self._rows = self._usage = measure_rows(self._data, columns, target)
        self._require_people(rows.people, "its table has")
        given = self._recipe.tables["task"].get("categories") or {}
        shared = describe_columns(self._data, columns, describe, given, has_noise=bool(self._noise))
        self._overlaps.admit_columns(columns[target])
        self.last = Passage(rows.people, self._charge_account())
        self._sends_columns(shared)
        return shared

    def admit(self, recipe: Recipe, clients: Client, number: int, shard: Tensor) -> Client:
        """Check a training run against the site's rules, and return the client with disclosure limits applied."""
        rules, protected = self._rules, clients.protected
        if rules.secure_aggregation and protected is None:
            raise RuleBroken(violations.UNPROTECTED)
        if protected is not None and protected.settings.min_clients < rules.min_sites:
            raise RuleBroken(f"`min_sites = {rules.min_sites}`, and sums may have {protected.settings.min_clients}")
        if protected is not None and (
            weak := next(violations.find_protocol_violations(protected.protocol, clients.size, rules), "")
        ):
            raise RuleBroken(weak)
        if clients.openings is not None and (auditor := (clients.openings.auditor or b"").hex()) not in rules.auditors:
            raise RuleBroken(violations.describe_auditor(auditor))
        if is_counting(recipe):
            self._clients, self._usage, self._counts_are_paid = clients, self._rows, False
            return clients
        self._usage, self._counts_are_paid = measure_usage(self._data, clients, number, shard), None
        self._require_people(self._usage.people, "its training data have")
        if separating := next(violations.find_study_violations(recipe, rules), ""):
            raise RuleBroken(separating)
        study_rules.require_allowed(clients, number, shard, rules)
        if recipe._evaluates_model and rules.min_cell > 1:  # an approval of 0.6 covers only groups of people
            self._overlaps.require_true_values()
        self.task_settings = recipe.tables["task"]
        require_reviewed_inputs(self._recipe, recipe, rules)
        update_rules.require_safe_model(recipe, rules, self._training, self._account.read().values(), self._usage)
        if update_rules.asks_for_true_rows(recipe, rules):
            self._overlaps.require_true_values()
        self._has_true_values = self._overlaps.has_true_values()
        unchanged = clients.training
        clients = protect_inputs(clients, number, shard, recipe, rules, self._data.rules.folder, self._log)
        self._admitted(self._usage)
        self._overlaps.admit_task(clients, number, shard)
        self._bound = cache(partial(study_rules.bound_people, clients, number, shard))
        clients = replace(
            clients,
            disclosure=self._find_disclosure,
            group_sizes=order_group_sizes(rules.min_cell, clients.study.min_cell),
            on_contribution=self._note_contribution,
            complete_site=make_site_completion(recipe, self._data.rules, clients, shard),
        )
        if self._has_true_values or rules.min_cell == 1:
            clients = replace(clients, group_sizes=(), _unchanged=unchanged)
        self._scores_true_rows = clients._scored.task is unchanged.task
        self._clients = clients = self._withhold_measures(clients, number, shard)
        return clients

    def _find_disclosure(self) -> Disclosure:
        """Return the minimum cell size and minimum group count that the rules require of released statistics."""
        rules = self._rules
        return Disclosure(
            min_cell=rules.min_cell,
            min_people=self._bound().count_groups(rules.min_people),
            has_rules=True,
            min_sites=1 if rules.site_sums else rules.min_sites,
            min_pair=min(rules.min_pair, rules.min_cell),
            max_leverage=rules.max_leverage,
            _has_true_values=self._has_true_values,
        )

    def _note_contribution(self, statistic: Statistic, contribution: Contribution) -> None:
        """Record a computed statistic and the site's contribution as part of the answer in preparation."""
        self._computed.append((statistic, contribution))

    def _withhold_measures(self, clients: Client, number: int, shard: Tensor) -> Client:
        """Return a client function that sends no metric which the rules forbid, not even within a secure sum."""
        rules = self._rules
        if rules.limits_epsilon:
            self._no_measures = "they have no noise, and the rules limit epsilon"
        elif 0 < self._count_tested(clients, number, shard) < rules.min_people:
            self._no_measures = f"its test data have fewer {rules.counted} than `min_people = {rules.min_people}`"
        if not self._no_measures:
            if 0 < self._count_validated(clients, number, shard) < rules.min_people:
                few = f"its validation data have fewer {rules.counted} than `min_people = {rules.min_people}`"
                self._log(Problem(f"measures for early stopping stay at this site: {few}"))
                return replace(clients, withholds_measures=True)
            if clients.pooled is not None and clients.protected is None and not rules.site_sums:  # such as histograms
                why = violations.describe_site_sums("a pooled measure and no secure aggregation")
                self._log(Problem(f"measures for early stopping stay at this site: {why}"))
                return replace(clients, withholds_measures=True)
            return clients
        self._log(Problem(f"measures of the model's quality stay at this site: {self._no_measures}"))
        trusts_server = rules.trust_server_noise and costs.server_adds_noise(self._recipe.privacy)
        return replace(clients, withholds_measures=True, withholds_loss=rules.limits_epsilon and not trusts_server)

    def _count_tested(self, clients: Client, number: int, shard: Tensor) -> int:
        """Return the number of people in the client's test data; 1 if they can't be told apart."""
        task = clients.training.task
        return self._count_measured(clients.evaluator.find_test_data(number, shard), task.train, task.test)

    def _count_validated(self, clients: Client, number: int, shard: Tensor) -> int:
        """Return the number of people behind the early-stopping metric; 0 if there is no such metric."""
        task = clients.training.task
        if task.early_stopping.metric is None:
            return 0
        others = task.test if task.validation is None else task.validation
        return self._count_measured(clients.find_selection_data(number, shard), task.train, others)

    def _count_measured(self, own: ClientTestData, train: Data, others: Data) -> int:
        """Return the number of people in a client's evaluation data: at least 1, or 0 if it is empty."""
        samples, positions, _ = MeasuredRows.select(own, train, others, ())
        return max(1, self._data.count_people(samples, positions)) if len(positions) else 0

    def release_reply(self, task: ClientTask, compute: Compute) -> tuple[Tree, InMemoryReply]:
        """Compute a client's reply under the site's rules for its kind: update, statistic, metric or keys."""
        compute = partial(compute_among_members, compute)
        self._overlaps.require_approved_plan()
        kind = task.request.kind
        if kind in KINDS or kind.startswith(MASKS):  # keys and shares, by which others complete a sum
            if SCORING not in task.request.numbers:  # like a round of training, a score has any cohort
                self._overlaps.admit_masks(task.request)
            self.last = Passage()
            return compute(task)
        if self._rules.until is not None and date.today() > self._rules.until:
            raise RuleBroken(violations.describe_expiry(self._rules))
        if is_score(kind):
            return self._release_score(task, compute)
        if is_query(kind):
            return self._release_statistic(task, compute)
        if kind == "train":
            return self._release_update(task, compute)
        if kind in ("evaluate", "alone"):
            return self._release_measure(task, compute)
        raise RuleBroken("the server asks for a kind of reply that this site's rules don't cover")

    def _release_score(self, task: ClientTask, compute: Compute) -> tuple[Tree, InMemoryReply]:
        """Return this site's part of a model's metric; `_withhold_measures` has decided whether it is empty."""
        clients = self._clients
        assert clients is not None
        if self._rules.limits_epsilon:
            return self._withhold(task, Reason.EPSILON)
        memory, reply = compute(task)
        count = self._count_validated if clients.trains else self._count_tested
        people = None if clients.withholds_measures else count(clients, task.client, task.shard)
        protection = (SECURE_AGGREGATION,) if MASKED in reply.messages else ()
        self.last = Passage(people or None, protection, "a measure of the model's quality")
        return memory, reply

    def _release_statistic(self, task: ClientTask, compute: Compute) -> tuple[Tree, InMemoryReply]:
        """Return the answer to a query, or else a reply that only names the rule that withholds it."""
        if self._rules.limits_epsilon:  # even an error would depend on the data
            return self._withhold(task, Reason.EPSILON)
        self._computed.clear()
        memory, reply = compute(task)
        if not self._computed:  # the client itself has withheld it
            return self._withhold(task, Reason(int(reply.numbers[WITHHELD])))
        statistic, contribution = self._computed.pop()
        if (reason := self._find_objection(task, reply, statistic, contribution)) is not None:
            return self._withhold(task, reason)
        if is_evaluation(contribution):  # which has no rows without an approval
            self._ask_for_true_values()
        self.last = self._describe_answer(reply, statistic, contribution)
        self._log_once(f"sends statistics: {self.last.content}")
        return memory, reply

    def _withhold(self, task: ClientTask, reason: Reason) -> tuple[Tree, InMemoryReply]:
        """Log that a query is not answered, and return a reply that contains only the reason."""
        self.last = Passage(content=_NO_ANSWER)
        self._log_once(Problem(f"this site withholds statistics: {REASONS[reason]}"))
        if reason is Reason.UNAPPROVED:
            self._ask_for_true_values()
        return task.memory, withhold(task.client, task.request, reason)

    def _ask_for_true_values(self) -> None:
        """Ask the operator for the approval that a result lacks. The run goes on, since the site may be unattended."""
        if not self._has_true_values and (question := self._overlaps.offer_true_values()):
            self._log_once(Problem(question))

    def _log_once(self, line: str) -> None:
        if line not in self._logged:
            self._logged.add(line)
            self._log(line)

    def _find_objection(
        self, task: ClientTask, reply: InMemoryReply, statistic: Statistic, contribution: Contribution
    ) -> Reason | None:
        """Return the rule that forbids sending an answer; None if there is none."""
        assert self._clients is not None
        rules, request, is_clear = self._rules, task.request, CLEAR in reply.messages
        if is_clear and rules.secure_aggregation:
            raise RuleBroken(violations.UNPROTECTED)
        if 0 < contribution.people < self._find_disclosure().min_people:
            return Reason.MIN_PEOPLE
        if is_clear and not request.numbers[SITES] >= rules.min_sites:  # masks enforce this themselves
            return Reason.MIN_SITES
        is_derivable = is_clear or (MASKED in reply.messages and statistic.separates_sites)
        if is_derivable and not rules.site_sums:
            return Reason.SITE_SUMS
        if rules.min_cell > 1 and asks_for_true_values(self._clients.statistics.read_arguments(request)):
            if not self._recipe._fits_regression:  # no other approval speaks of exact sums
                return Reason.UNSCREENED
            self._overlaps.require_true_values()
        # A withheld answer counts, too, so that a server can't search for the limits.
        if not self._queries.add(statistic, hash_query(request.kind, request.tensors)):
            return Reason.MAX_QUERIES
        support = find_support(contribution)
        reason = judge_support(support, rules)
        if reason is None and support is not None and support.screened is not None:
            assert self._clients.schema is not None
            self._overlaps.admit_recoding(support.screened, self._clients.schema)
            if support.screened.read_unfiltered is not None:
                self._overlaps.admit_unfiltered(support.screened.read_unfiltered(), self._clients.schema)
            self._overlaps.admit_screened(support.screened.train, self._clients.schema, support.folds)
        return reason

    def _describe_answer(self, reply: InMemoryReply, statistic: Statistic, contribution: Contribution) -> Passage:
        """Return the record of a released statistic: its people, its protection, and what the server can read."""
        is_masked, read = MASKED in reply.messages, list[str]()
        read += ["the sum of all sites"] if is_masked else []
        read += ["this site's own sums"] if CLEAR in reply.messages else []
        if OWN in reply.messages:
            keeps_results = self._recipe.privacy._keeps_results
            read.append("this site's limits and flags" if keeps_results else "figures about this site alone")
        derived = f"; {DERIVABLE}" if is_masked and statistic.separates_sites else ""
        content = f"{statistic.description} (the server reads {' and '.join(read) or 'nothing'}{derived})"
        people = self._bound().count_people(contribution.people)
        return Passage(people or None, (SECURE_AGGREGATION,) if is_masked else (), content)

    def _release_update(self, task: ClientTask, compute: Compute) -> tuple[Tree, InMemoryReply]:
        """Compute a training reply, enforce the rules on it, and charge its privacy cost."""
        assert self._clients is not None
        people = self._usage.people
        if self._counts_are_paid is None:
            self._noise.clear()
            people = min(self._count_planned(self._clients, task), default=people)
            # This ends no training: a later request may allow more steps.
            self._require_people(people, f"the update of round {task.request.round + 1} would rest on", Refused)
            self._overlaps.admit_update(self._clients, task)
            update_rules.require_all_rows(self._clients, task, self._recipe, self._rules)
        memory, reply = compute(task)
        is_opened = self._clients.openings is not None  # to the auditor that `admit` has checked
        allowed = {PROTECTED, OPENING} if is_opened else {PROTECTED}
        is_masked = self._clients.protected is not None and reply.messages.keys() == allowed
        if self._rules.secure_aggregation and not is_masked:
            raise RuleBroken(violations.UNPROTECTED)
        if self._counts_are_paid is None:
            update_rules.require_contribution(reply.numbers, self._rules)
            if self._rules.limits_epsilon:
                update_rules.require_only_update(self._clients, task, reply.numbers, self._rules)
            protection = self._charge_account(is_update=True)
        elif self._counts_are_paid:  # the same counts with the same noise
            protection = (OWN_NOISE,) if self._recipe.privacy.example_noise_multiplier else ()
        else:
            protection, self._counts_are_paid = self._charge_account(), True
        if is_masked and self._holds_rows(self._clients, reply):
            if not self._rules.encrypted_rows:
                raise RuleBroken(violations.ROWS_LEAVE)
            protection = (ENCRYPTED_ROWS, *protection)
        masking = (SECURE_AGGREGATION, OPENED) if is_opened else (SECURE_AGGREGATION,)
        self.last = Passage(people, (*masking, *protection) if is_masked else protection)
        return memory, reply

    def _holds_rows(self, clients: Client, reply: InMemoryReply) -> bool:
        """Return whether a protected reply holds encrypted rows, the last tensor of an upload with a proof."""
        return clients.protected is not None and clients.protected.has_proofs and len(reply.messages[PROTECTED][-1]) > 0

    def _count_planned(self, clients: Client, task: ClientTask) -> Iterator[int]:
        """Yield the number of people in each piece of local work that a request causes.

        A server may ask for a single step.
        """
        for work in clients.plan_work(task):
            if batches := [each.indices for each in work.batches]:
                yield self._data.count_people(clients.training.task.train, torch.cat(batches).unique())

    def _release_measure(self, task: ClientTask, compute: Compute) -> tuple[Tree, InMemoryReply]:
        """Compute an evaluation reply; if the rules forbid sending its metric, log the metric here and withhold it."""
        assert self._clients is not None
        memory, reply = compute(task)
        self.last = Passage()
        if "value" not in reply.numbers:
            return memory, reply
        if self._counts_are_paid is None and not self._no_measures and self._scores_true_rows:
            self.last = Passage(self._count_tested(self._clients, task.client, task.shard))
            return memory, reply
        whose = "the trained model" if task.request.kind == "evaluate" else "a model trained here alone"
        line = f"{self._clients.evaluator.name} of {whose} on this site's test data: {reply.numbers['value']:.4f}"
        if "within" in reply.numbers:
            line += f", within {reply.numbers['within']:g}"
        if not self._scores_true_rows:
            line += ", with rare and extreme values replaced"
            self._ask_for_true_values()
        self._log(line)
        numbers: dict[str, Any] = {
            name: each for name, each in reply.numbers.items() if name not in ("value", "rises", "within")
        }
        return memory, replace(reply, numbers=numbers | {WITHHELD: 1.0})

    def _require_people(self, people: int, subject: str, error: type[QuorateError] = RuleBroken) -> None:
        """Raise `error` if `people` is below the rule `min_people`; only the site's own log gets the number."""
        rules = self._rules
        if people < rules.min_people:
            self._log(Problem(f"{subject} {people} {rules.counted}"))  # the server does not learn the number
            problem = f"`min_people = {rules.min_people}`, and {subject} fewer {rules.counted}"
            if error is RuleBroken:
                raise refuse_selection(problem)
            raise error(problem)

    def _charge_account(self, is_update: bool = False) -> tuple[str, ...]:
        """Charge the privacy account for the message in preparation, and return the kinds of noise that protect it.

        Raises:
            RuleBroken: If the rules limit epsilon, and the message has no noise or would exceed the limit.
        """
        rules, privacy, noise = self._rules, self._recipe.privacy, self._noise
        self._noise = []
        own = [costs.cost_of_charge(each, self._usage.samples_per_person) for each in noise]
        new = [Entry.from_cost(self._training, today(), each) for each in own if each.release.noise_multiplier > 0]
        protection: tuple[str, ...] = (OWN_NOISE,) if new else ()
        if is_update and rules.trust_server_noise and costs.server_adds_noise(privacy):
            new.append(self._price_server_noise())
            protection = (*protection, SERVER_NOISE)
        if rules.limits_epsilon and not new:
            raise RuleBroken(f"{rules.epsilon_rule}, and no noise that this site can count on protects the message")

        def check(entries: Entries) -> None:
            """Raise `RuleBroken` if the account's entries exceed a privacy limit of the site's rules."""
            if limit := describe_excess(entries.values(), rules):
                raise RuleBroken(f"{limit} at `delta = {rules.delta:g}`, and the next message would exceed it")

        if new:
            self._account.charge(new, check)
        return protection

    def _price_server_noise(self) -> Entry:
        """Return the cost of one more update, which with correlated noise depends on how many came before."""
        recipe = self._recipe
        sent = sum(each.updates for each in self._account.read().values() if each.training == self._training)
        shape = int(recipe.program.keywords["rounds"]), costs.is_synchronous(recipe.tables["program"])
        before, after = (costs.cost_of_updates(recipe.privacy, count, *shape) for count in (sent, sent + 1))
        return Entry.from_cost(self._training, today(), after._replace(times=after.times - before.times), updates=1)
