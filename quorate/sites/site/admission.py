"""The checks before a site joins a training run: the recipe's text and settings, the privacy budget, and the data.

No data are read, no code is imported and no model is loaded before the rules, or a person, have approved.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Any

from quorate.core.errors import DataError, Forbidden, QuorateError
from quorate.core.files import parse_toml
from quorate.federated.client import Client, make_client
from quorate.network.identity.credentials import ClientIdentity
from quorate.runs.federation.common_task import is_settled
from quorate.runs.federation.handshake import load_federated_training
from quorate.runs.recipe.plans import find_plan
from quorate.runs.recipe.readers import MEASURES, readers
from quorate.runs.recipe.recipe import Recipe, resolve
from quorate.sites.disclosure import violations
from quorate.sites.disclosure.overlaps.guard import Held, OverlapGuard
from quorate.sites.disclosure.redaction import redact
from quorate.sites.disclosure.refusals import FIXED_TEXT, conceal, refuse_selection
from quorate.sites.disclosure.requests.column_uses import find_use_violations, limit_selection, list_used_columns
from quorate.sites.disclosure.requests.questions import require_same_person, review_request
from quorate.sites.disclosure.study_rules import require_allowed
from quorate.sites.home.account import compute_spent
from quorate.sites.home.limits import Forecast
from quorate.sites.home.place import Place
from quorate.sites.home.rules import RuleBroken, Rules
from quorate.sites.home.site import Spent, Training
from quorate.sites.home.usage import Usage, measure_rows, measure_usage
from quorate.sites.site.planned_messages import describe_request
from quorate.tasks.columns.counting import own_columns
from quorate.tasks.columns.guard import guard_data
from quorate.tasks.columns.kinds import Column
from quorate.tasks.data import readable
from quorate.tasks.data_gate import DataGate, DataRefused, DataRules, list_pretrained_models
from quorate.tasks.data_gate.uses import require_no_key

LONGEST_REASON = 2000
"""Maximum length of a reason that is stored and sent, in characters."""


class Attempt(ExitStack):
    """Context that checks a recipe and holds the data gate open; a `QuorateError` is recorded as refusal or failure."""

    def __init__(self, place: Place, rules: Rules, training: Training) -> None:
        """Create the context in which a site checks a training run's recipe and data against its rules."""
        super().__init__()
        self._place, self._rules, self._training = place, rules, training
        self._recipe: Recipe | None = None
        self._gate: DataGate | None = None
        self.has_failed = False

    def admit(self) -> tuple[Recipe, DataGate] | None:
        """Return the recipe and the open data gate; None if a person has to decide first."""
        place, rules, training = self._place, self._rules, self._training
        training.overlap = None
        whole = _check_text(place, rules, training)
        has_code, must_ask = violations.runs_code(whole), rules.approve == "ask" and not training.approver
        if has_code and not must_ask:  # code may read data as soon as it is imported
            self._gate = self.enter_context(_open_data_gate(place, rules))
        if not (has_code and must_ask):
            self._recipe = _check_recipe(place, rules, training, whole)
        if self._recipe is None or review_request(place.site, rules, training, self._recipe, has_code):
            training.state, training.decided_by = "asked", ""
            training.why = training.why[:LONGEST_REASON]
            return None
        self._gate = self._gate or self.enter_context(_open_data_gate(place, rules))
        self._gate.rules = limit_selection(self._gate.rules, self._recipe, rules)
        return self._recipe, self._gate

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> bool:
        """Close the stack, and suppress a `QuorateError` after marking the training as refused or failed."""
        super().__exit__(kind, error, trace)
        if not isinstance(error, QuorateError):
            return False
        error = conceal(error, self._gate)
        training, self.has_failed = self._training, True
        training.approved_by = training.approver
        training.why = (error.problem if self._gate is None else redact(error, self._recipe))[:LONGEST_REASON]
        whole = f"{error.problem}; {error.hint}" if error.hint else error.problem
        training.details = "" if training.why == error.problem[:LONGEST_REASON] else whole[:LONGEST_REASON]
        if error.problem == FIXED_TEXT or isinstance(error, Held):
            training.details = str(error.hint)[:LONGEST_REASON]
        if isinstance(error, Held):
            training.overlap = error.overlap
        if isinstance(error, Forbidden | DataRefused):
            training.state, training.decided_by = "refused", "rules"
        else:
            training.state = "failed"
        return True


def _check_text(place: Place, rules: Rules, training: Training) -> dict[str, Any]:
    """Parse a training run's recipe, check it against the rules, and record its task and purpose; no code is imported.

    Raises:
        RuleBroken: if it breaks rules.
    """
    if rules.until is not None and date.today() > rules.until:
        raise RuleBroken(violations.describe_expiry(rules))
    try:
        text = place.site.recipe(training.id).read_text(encoding="utf-8")
        whole = parse_toml(text)
    except (OSError, ValueError) as error:
        raise DataError("its copy of the recipe is missing or damaged", "ask the operator to repeat it") from error
    digest = hashlib.sha256(text.encode()).hexdigest()
    if training.approver and training.recipe_sha256 not in ("", digest):
        raise RuleBroken("`approve`: the recipe is not the one that was approved", "ask the operator to repeat it")
    training.recipe_sha256 = digest
    task, federation = (each if isinstance(each, dict) else {} for each in map(whole.get, ("task", "federation")))
    training.task, training.purpose = str(task.get("name", "")), str(federation.get("purpose", ""))
    _raise_if_broken(list(violations.find_text_violations(whole, rules, place.code)))
    if isinstance(whole.get("plan"), str):
        raise RuleBroken("the recipe names the file of its plan, but a site needs the plan itself")
    if ("plan" in whole or ("plan" in task and training.task == "table")) and violations.runs_code(whole):
        raise RuleBroken("the recipe runs code of its own, which the approval of a plan can't cover")
    whole.pop("availability", None)  # only a server uses it, and it may name a file
    return whole


def _check_recipe(place: Place, rules: Rules, training: Training, whole: Mapping[str, Any]) -> Recipe:
    """Resolve a recipe with this site's own settings, check it against the rules, and record its facts; reads no data.

    Raises:
        RuleBroken: if it breaks rules.
    """
    recipe = resolve(whole, training.name, place.code or place.home / "code")  # not the home: it holds secrets
    own: dict[str, object] = {"hours": rules.hours, "line": rules.line}
    if rules.limits_epsilon:  # by many comparisons, a server could find exact quantiles
        own["compare_data"] = False
    recipe = replace(recipe, federation=recipe.federation.model_copy(update=own))
    task = recipe.tables["task"]
    training.epsilon, training.readers = violations.epsilon_limit(recipe), readers(recipe, recipe.workers)
    if rules.limits_epsilon:  # then the exit gate withholds measures
        training.readers = {who: what.replace(MEASURES, "") for who, what in training.readers.items()}
    training.request = describe_request(whole, recipe, rules)
    training.reads_table = recipe.task_properties.reads_table
    training.has_sequences = recipe.task_properties.has_sequences
    models = list_pretrained_models(task, recipe.folder)
    named = violations.list_task_files(task), violations.list_task_columns(task), models
    training.named = {key: tuple(each) for key, each in zip(("files", "columns", "models"), named, strict=True) if each}
    entries = place.open_account().read().values() if rules.epsilon_year is not None else ()
    old = compute_spent((each for each in entries if not each.is_recent), rules.delta).total
    _raise_if_broken(list(violations.find_recipe_violations(recipe, rules, Spent(old, old))))
    _raise_if_broken(list(find_use_violations(recipe, rules)))
    recipe._require_stored_encoding()  # which the server must not choose after the approval
    plan = find_plan(recipe)
    if plan is not None:
        with _open_data_gate(place, rules) as gate:
            require_same_person(gate, plan)
    if not recipe.privacy.example_noise_multiplier:  # whose cost depends on the data
        _check_budget(place, rules, training, recipe, Usage(0, 0, 1))
    return recipe


def _raise_if_broken(broken: Sequence[str]) -> None:
    """Raise `RuleBroken` with the given rule violations, if there are any."""
    if broken:
        raise RuleBroken("; ".join(broken))


def _check_budget(place: Place, rules: Rules, training: Training, recipe: Recipe, usage: Usage) -> None:
    """Refuse a training run that would exceed the privacy budget; once it has started, the exit gate enforces that."""
    if not rules.limits_epsilon:
        return
    entries = place.open_account().read().values()
    if all(each.training != training.id for each in entries):
        forecast = Forecast(recipe, training.id, entries, usage.samples, usage.samples_per_person)
        problem, training.warning = forecast.judge(rules)
        _raise_if_broken([problem] if problem else [])


@contextmanager
def _open_data_gate(place: Place, rules: Rules) -> Iterator[DataGate]:
    """Open a data gate through which tasks can read the site's data, within the site's rules."""
    own = [place.home, place.bundle, place.code, place.account_copy, place.site.setup.rules]
    private = tuple(Path(each) for each in own if each)  # which may lie in the data folder
    allowed = DataRules(place.data, rules.files, rules.columns, rules.never, rules.person, rules.models, private)
    with readable(), guard_data(allowed) as gate:
        yield gate


def check_data(place: Place, rules: Rules, training: Training, recipe: Recipe, gate: DataGate) -> None:
    """Load the task as the training run will, check the data against the rules, and record what the task reads.

    Raises:
        QuorateError: if it can't be loaded, or breaks rules.
    """
    number = ClientIdentity.load(place.bundle).number
    overlaps = OverlapGuard(place.site, rules, training, recipe, gate)
    with overlaps.reading():
        target, clients = _check_task(place, rules, training, recipe, gate, number)
    overlaps.admit_offer(target, clients, number)


def _check_task(
    place: Place, rules: Rules, training: Training, recipe: Recipe, gate: DataGate, number: int
) -> tuple[Column | None, Client | None]:
    """Check the task on its own; return its target if the columns are not agreed yet, and its client if it loads."""
    usage = clients = target = None
    if not is_settled(recipe):
        columns, name = own_columns(recipe.tables["task"], recipe.folder, place.data)
        usage = measure_rows(gate, columns, name)
        target = columns[name]
    try:
        loaded = load_federated_training(recipe._without_weights(), place.data)  # they arrive with the run
        loaded.task.train.require_all()
        clients = make_client(recipe.program, loaded, recipe.exchange, recipe.workers, study=recipe.study)
        usage = measure_usage(gate, clients, number, loaded.shards[0])
    except QuorateError as error:  # until the sites agree, one that has a single class can't load the task alone
        if usage is None or isinstance(error, DataRefused):
            raise
    record_data(training, rules, gate, usage)
    for name in list_used_columns(recipe.tables["task"]):  # now that the site's own names for them are known
        require_no_key(gate, name)
    for violation in violations.find_data_violations(usage.people, training.people, rules):
        raise refuse_selection(violation)
    if clients is not None and is_settled(recipe):  # before, the terms of a regression are not known
        require_allowed(clients, number, clients.training.shards[0], rules)
    if recipe.privacy.example_noise_multiplier:
        _check_budget(place, rules, training, recipe, usage)
    if gate.unknown:
        names = ", ".join(f"`{name}`" for name in gate.unknown)
        misspelt = f"the rules name the column {names}, which its files don't have"
        training.warning = "; ".join(filter(None, (misspelt, training.warning)))
    return target, clients


def record_data(training: Training, rules: Rules, gate: DataGate, usage: Usage) -> None:
    """Copy the rows, people, files, models and columns that the data gate has seen into the training record."""
    training.rows, training.people = usage.samples, usage.people if rules.person else None
    training.files, training.models = dict(gate.files), tuple(gate.models)
    training.columns, training.withheld = tuple(gate.columns), tuple(gate.withheld)
