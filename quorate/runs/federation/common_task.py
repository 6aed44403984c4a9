"""Agrees, before training, on the task settings that depend on the data of all sites, such as column encodings.

Each client reports which columns it has. Then short runs of the same federation add up how many rows have each value.
These are ordinary runs: with secure aggregation, the server sees only the sums.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import grpc
import numpy as np
from safetensors.numpy import load_file

from quorate.core.errors import DataError, Forbidden, QuorateError, RecipeError, RunError
from quorate.core.log import Problem
from quorate.core.release_rules import ReleaseRules
from quorate.core.warning_kinds import DataLimit, Expense, WarningText
from quorate.engines.grpc.connection import ClientRejected
from quorate.engines.grpc.data_comparison import comparison_reply, report_differences
from quorate.engines.grpc.listener import listening
from quorate.engines.grpc.protocol import Compared
from quorate.engines.grpc.questions import Answer, Question, ask
from quorate.federated.encrypted_proofs.checks import find_proofs
from quorate.network.addresses import format_address, parse_address
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs.federation.exit_gate import OPEN_GATE, ExitGate
from quorate.runs.federation.own_results import limit_comparisons
from quorate.runs.federation.private_counts import count_noise_std, count_privacy_charges, describe_shared_columns
from quorate.runs.federation.run_rules import EMPTY_QUESTION, ask_for_other_rules, read_columns
from quorate.runs.federation.settled_features import require_requested_columns
from quorate.runs.privacy_ledger import LEDGER, charge_before, ledger_path
from quorate.runs.recipe.recipe import Recipe, resolve
from quorate.tasks.data.test_share import fill_test_share

if TYPE_CHECKING:
    from quorate.tasks.columns import ByName
    from quorate.tasks.columns.encoding import Feature
    from quorate.tasks.columns.kinds import Column
    from quorate.tasks.columns.shared import SharedColumn
    from quorate.tasks.data.description import Difference

Log = Callable[[str], None]
_COUNTS = "quorate.tasks.columns.counting:row_counts"
_NOISY_COUNTS = "quorate.runs.federation.private_counts:noisy_row_counts"
_SETTLED = ("features", "l2", "class_weights")
"""Settings of [task] that follow from the data of all sites."""
_INHERITED = ("event", "threshold")
"""Further settings that may come from the run whose `weights` the server has."""
_OF_REGRESSION = ("regression", "formula", "predictors", "categories", "time", "entry", "group")
"""Further ones if that run is a regression, and is only scored."""
_PAUSE = 0.3  # seconds between two questions
_SILENT = 5.0  # seconds without an answer, after which a client says so
_REFUSING = 2.0  # seconds for which clients learn why they don't fit together
_UNREADABLE = "can't read its table, or lacks a column that the recipe names"
_WAITING = ("cohort", "quorum", "deadline", "gathering", "patience")
"""Settings of [program] that the short counting runs share with the training run."""


def is_settled(recipe: Recipe) -> bool:
    """Return whether the recipe's task has no settings left that must be derived from the data of all sites."""
    return not recipe.task_properties.reads_table or bool(recipe.tables["task"].get("features"))


def require_settled(recipe: Recipe) -> None:
    """Reject a task whose columns sites must still agree on; for programs without rounds, Flower and volunteers.

    Raises:
        RecipeError: with what to write.
    """
    if not is_settled(recipe):
        raise RecipeError(
            "sites must encode the columns of their tables in the same way, but can agree on an encoding only in"
            " federated programs over gRPC",
            "copy [[task.features]] from the recipe.toml of a run on similar rows",
        )


def make_counting_recipe(recipe: Recipe, columns: Sequence[Mapping[str, Any]]) -> Recipe:
    """Return the recipe of a short run of the same federation that counts rows, with noise if DP-SGD protects them.

    Raises:
        RecipeError: if the recipe uses client-level differential privacy.
    """
    from quorate.tasks.columns.counting import LARGEST

    privacy, noise = recipe.privacy, count_noise_std(recipe, len(columns))
    task = {"name": _NOISY_COUNTS, "deviation": noise} if noise else {"name": _COUNTS}
    program = {key: each for key, each in recipe.tables["program"].items() if key in _WAITING and each is not None}
    counted = fill_test_share(recipe.tables["task"])
    whole: dict[str, Any] = {
        "seed": recipe.seed,
        "workers": recipe.workers,
        "task": {**task, "task": counted, "columns": list(columns)},
        "program": {"name": "federated", "rounds": 1, "batch": "full", "cohort": _count_sites(recipe), **program},
        "optimizer": {"name": "sgd", "lr": 1.0},
        "comparison": {"clients": 0},
        "record": {"evaluate": 0},
        "federation": recipe.federation.model_dump(mode="json") | {"compare_data": False},
    }
    if privacy.secure_aggregation:
        kept = privacy.model_dump(
            mode="json", include={"secure_aggregation", "min_clients", "members"}, exclude_none=True
        )
        whole["privacy"] = {**kept, "value_range": LARGEST}
        if find_proofs(recipe.exchange) is not None:  # counts are no training, of which there could be a proof
            whole["privacy"]["secure_aggregation"] = True
    counting = resolve(whole, f"{recipe.name}-columns", recipe.folder)
    return replace(counting, run_rules=recipe.rules)


def _count_sites(recipe: Recipe) -> int:
    """Return how many sites take part in the agreement: the cohort size, or all if the program has no `cohort`."""
    return int(recipe.tables["program"].get("cohort") or recipe.workers)


def is_counting(recipe: Recipe) -> bool:
    """Return whether a recipe is that of a short run which counts rows."""
    return recipe.tables["task"]["name"] in (_COUNTS, _NOISY_COUNTS)


def agreed_task_settings(recipe: Recipe) -> dict[str, Any]:
    """Return the task settings that were derived from the data of all sites; {} if there are none."""
    task = recipe.tables["task"]
    if not task.get("features"):
        return {}
    settings = {key: task[key] for key in _SETTLED if key in task}
    if "weights" in task:
        settings |= {key: task[key] for key in _INHERITED if task.get(key) is not None}
    if task.get("regression"):
        settings |= {key: task[key] for key in (*_OF_REGRESSION, "model") if task.get(key)}
    return settings


def make_settled_answer(recipe: Recipe) -> Answer | None:
    """Return the agreed task settings and the run's rules, for clients that ask during training; None without any."""
    task = agreed_task_settings(recipe)
    if not task and recipe.rules == ReleaseRules():
        return None
    return Answer(state="settled", task=task, rules=tuple(recipe.rules.list_names()))


async def agree_as_server(
    run: Callable[..., Awaitable[Any]],
    recipe: Recipe,
    identity: ServerIdentity,
    address: str,
    log: Log,
    on_listening: Callable[[int], None],
    _keep_warning: Callable[[WarningText], None] = lambda text: None,
) -> tuple[Recipe, str]:
    """Agree on the task's columns with the clients; return the completed recipe, and the address with its port.

    Args:
        run: function that runs a recipe as `quorate.runs.federation.server.run_server` does.
        _keep_warning: receives each difference between the clients' data that was not corrected.

    Raises:
        QuorateError: if the data of the clients don't fit together.
    """
    from quorate.tasks.columns.omissions import require_named_columns
    from quorate.tasks.columns.shared import RECOUNTS, find_hidden_scales, refine_bins, sharpen
    from quorate.tasks.data.deviations import LEAST_SITES
    from quorate.tasks.tabular.derived_agreement import settle_derived, wants_derived

    wanted, sites = _count_sites(recipe), _Sites(recipe, identity, log)
    count_noise_std(recipe, 0)  # or say now that sites can't agree
    clients = [str(client) for client in range(recipe.workers)]
    charge_before(recipe, ledger_path(recipe, identity.folder), clients, count_privacy_charges(recipe, clients))
    log(f"{wanted} clients first agree on the columns of their tables")

    attempts = itertools.count()  # by which a client tells two counts of the same columns apart

    def log_problem(text: str) -> None:
        """Pass on the problems of a counting run, such as a rejected client for which it waits."""
        if isinstance(text, Problem):
            log(text)

    async def sum_counts(columns: Sequence[SharedColumn]) -> np.ndarray:
        """Run a short counting run, and return the sum of all sites' row counts."""
        short = make_counting_recipe(recipe, [each.model_dump(mode="json") for each in columns])
        with TemporaryDirectory(prefix="quorate-") as folder:
            where = Path(folder) / "run"
            task = {"columns": short.tables["task"]["columns"], "attempt": next(attempts)}
            count = Answer(state="count", task=task, why="; ".join(notes)[:2000])
            await run(where, short, identity, address, log=log_problem, answer=count)
            found: np.ndarray = load_file(where / "parameters.safetensors")["total"].astype(np.float64)
            found *= wanted
            return found

    def noise(columns: Sequence[SharedColumn]) -> float:
        """Return the standard deviation of the noise in the summed counts of these columns."""
        return count_noise_std(recipe, len(columns)) * math.sqrt(wanted)

    # A study has its own checks, which are the same in a simulation.
    compares = recipe.federation.compare_data and recipe.plan(recipe.workers).trains
    known = False
    while True:
        async with sites.listening(address) as port:
            address = format_address(parse_address(address, min_port=0)[0], port)
            if not known:
                on_listening(port)
            columns, notes = await sites.merge_columns(wanted)
        known, counts = True, await sum_counts(columns)
        if wanted < LEAST_SITES or not compares or noise(columns):
            break
        async with sites.listening(address):
            if await sites.run_data_comparison(columns, counts, wanted):
                break
    for difference in sites.differences:
        _keep_warning(difference)
    for limit in map(DataLimit, notes):
        _keep_warning(limit)
        log(limit)
    try:
        columns, first = refine_bins(columns, counts, noise(columns)), columns
        require_named_columns(first, columns, None if noise(first) else counts, recipe.tables["task"])
    except QuorateError as error:
        async with sites.listening(address):
            await sites.refuse(error)
        raise
    for hidden in [each.name for each in first if each.name not in {kept.name for kept in columns}]:
        log(Expense(f"left out column `{hidden}`: the sites have too few rows, so the privacy noise hides its range"))
    counts = await sum_counts(columns)
    for _ in range(0 if noise(columns) else RECOUNTS):  # with noise, each count is charged
        if (sharper := sharpen(columns, counts)) is None:
            break
        columns, counts = sharper, await sum_counts(sharper)
    found, omissions = _derive_settings(recipe.tables["task"], columns, counts, noise(columns), sites.is_coarse, log)
    hidden_scales = find_hidden_scales(columns, counts, noise(columns))
    if (problem := _find_problem(found["features"], columns[-1].name, hidden_scales)) is not None:
        async with sites.listening(address):
            await sites.refuse(problem)
        raise problem
    task = recipe.tables["task"]
    if wants_derived(task):
        found = settle_derived(found, task, columns, counts, is_noisy=noise(columns) > 0, is_coarse=sites.is_coarse)
    for name in hidden_scales:
        log(
            Expense(
                f"column `{name}` is reduced to whether a row has its most frequent value: the privacy noise hides the"
                " other values"
            )
        )
    for note in omissions:
        log(DataLimit(note))
    log(f"agreed on {len(found['features'])} columns: {', '.join(each['name'] for each in found['features'])}"[:500])
    return recipe.with_task(found), address


def _derive_settings(
    task: Mapping[str, Any],
    columns: Sequence[SharedColumn],
    counts: np.ndarray,
    noise: float,
    is_coarse: bool,
    log: Log,
) -> tuple[dict[str, Any], list[str]]:
    """Return the settings of [task] that follow from the last counts, and notes on what they leave out."""
    from quorate.tasks.columns.coarse_counts import NOTE, derive_coarse_settings, fill_hidden_classes
    from quorate.tasks.columns.counting import derive_task_settings
    from quorate.tasks.columns.omissions import _name_section, list_omissions
    from quorate.tasks.tabular.agreement import complete_settings

    if is_coarse:
        counts = fill_hidden_classes(columns[-1], counts)
    found = derive_task_settings(columns, counts, noise)
    found = complete_settings(found, task, columns, counts, noise > 0)
    if task.get("l2") is not None:
        found["l2"] = task["l2"]
    if is_coarse:
        log(NOTE.format(section=_name_section(task)))
        return derive_coarse_settings(found, columns, counts, task)
    return found, list(list_omissions(columns, counts, noise, section=_name_section(task)))


def _find_problem(features: Sequence[Mapping[str, Any]], target: str, hidden: Sequence[str]) -> DataError | None:
    """Return an error if no model can be trained on the features that all sites share; otherwise None.

    Args:
        hidden: the columns whose scale the privacy noise has hidden.
    """
    if target in hidden:
        return DataError(
            f"column `{target}` can't be predicted: the privacy noise hides the range of all but its most frequent"
            " value",
            "a lower `count_noise_multiplier` in [privacy], which raises epsilon; or copy [[task.features]] from the"
            " recipe.toml of a run on public or simulated rows",
        )
    if len(features) < 2:
        return DataError(
            f"apart from `{target}`, no column that all sites have contains varying numbers or categories",
            'agree on the columns, or write from = "..." for them in site.toml',
        )
    return None


class _Sites:
    """The server's view of its clients while they agree on the columns.

    Args:
        comparison: the number of the last comparison of each client's data with the others'.
        differences: the warnings of that comparison.
    """

    def __init__(self, recipe: Recipe, identity: ServerIdentity, log: Log) -> None:
        """Start tracking the columns that each site reports; the server's answer is "wait" at first."""
        self._recipe, self._identity, self._log = recipe, identity, log
        self._columns: dict[int, list[SharedColumn]] = {}
        self._compared = dict[int, Compared | None]()
        self.differences = list[WarningText]()
        self._answer, self._changed, self.comparison = Answer(state="wait"), asyncio.Event(), 0

    @property
    def is_coarse(self) -> bool:
        """Whether any site coarsens its counts."""
        from quorate.tasks.columns.coarse_counts import has_coarse_counts

        return has_coarse_counts(self._columns.values())

    def listening(self, address: str) -> AbstractAsyncContextManager[int]:
        """Return a context in which the server answers the clients' questions; it yields the port."""
        return listening(
            _refuse_training_stream,
            self._recipe.workers,
            self._identity,
            self._recipe.federation,
            address,
            self._reply,
            log=self._log,
        )

    def _reply(self, number: int, question: Question) -> Answer:
        """Record the columns or comparison result that a client reports, and return the server's current answer."""
        from quorate.tasks.columns.shared import SharedColumn

        if question.compared is None or not question.compared.ends:
            self._columns[number] = [SharedColumn.model_validate(each) for each in question.own]
        elif not question.own and not question.compared.why:  # it only asks for the rules of a run that has begun
            return Answer(state="wait")
        elif not question.own:
            name = self._identity.registry.clients[number].name
            self._log(Problem(f"client `{name}` ({number}) {_UNREADABLE}; it can join again with corrected data"))
            return Answer(state="wait")
        # A client may return with corrected data before the others have compared. The counts still have its old data.
        earlier = self._compared.get(number)
        has_left = earlier is not None and earlier.ends
        if self._answer.task and not has_left and question.comparison == self.comparison:
            self._compared[number] = question.compared
        self._changed.set()
        return self._answer

    async def _wait_for_clients(self, found: Mapping[int, object], wanted: int) -> None:
        """Wait until `found` has entries from at least `wanted` clients."""
        while len(found) < wanted:
            await self._changed.wait()
            self._changed.clear()

    async def merge_columns(self, wanted: int) -> tuple[list[SharedColumn], list[str]]:
        """Wait for `wanted` clients, and return the columns that they share and notes on the other columns.

        Raises:
            QuorateError: if their data don't fit together; the clients are informed.
        """
        from quorate.tasks.columns import normalize_name
        from quorate.tasks.columns.encoding import format_value
        from quorate.tasks.columns.omissions import _name_section
        from quorate.tasks.columns.shared import merge_schemas
        from quorate.tasks.tabular.events import name_censoring

        self._answer = Answer(state="wait")
        await self._wait_for_clients(self._columns, wanted)
        try:
            task, owners = self._recipe.tables["task"], [self._columns[number] for number in sorted(self._columns)]
            has_classes = normalize_name(task.get("target", "")) in map(normalize_name, task.get("categories") or ())
            event = None if task.get("event") is None else format_value(task["event"])
            return merge_schemas(
                owners,
                count_noise_std(self._recipe, 1) > 0,
                has_classes,
                task.get("predictors") or (),
                event,
                _is_quantity=event is None and self._recipe.tables["program"].get("family") in ("linear", "poisson"),
                _name_second_class=lambda only: name_censoring(only, event) if task.get("time") else None,
                _section=_name_section(task),
            )
        except QuorateError as error:
            await self.refuse(error)
            raise

    async def refuse(self, error: QuorateError) -> None:
        """Inform clients that their data don't fit together."""
        self._answer = Answer(state="refused", why=error.problem)
        await asyncio.sleep(_REFUSING)

    async def run_data_comparison(self, columns: Sequence[SharedColumn], total: np.ndarray, wanted: int) -> bool:
        """Let each client compare its data with the summed counts, and return whether all clients still take part."""
        from quorate.tasks.data.deviations import find_mixed_kind_columns, suppress_small_counts

        self.comparison += 1
        self._compared.clear()
        self.differences.clear()
        task = {
            "comparison": self.comparison,
            "mixed": find_mixed_kind_columns(self._columns.values()),
            **suppress_small_counts(columns, total),
        }
        self._answer = Answer(state="wait", task=task)
        await self._wait_for_clients(self._compared, wanted)
        ended = [number for number, each in self._compared.items() if each is not None and each.ends]
        for number, each in sorted(self._compared.items()):
            if each is not None and each.why:
                name = self._identity.registry.clients[number].name
                more = "; it can join again with corrected data" if each.ends else ""
                difference = f"the data of client `{name}` ({number}) may not fit the others': {each.why}"
                self.differences.append(DataLimit(difference))
                self._log(Problem(difference + more))
        for number in ended:
            self._columns.pop(number, None)
        return not ended


async def agree_as_client(
    run: Callable[..., Awaitable[Any]],
    recipe: Recipe,
    identity: ClientIdentity,
    home: Path,
    data: Path | None,
    log: Log,
    give_up: float | None,
    gate: ExitGate = OPEN_GATE,
) -> Recipe:
    """Agree on the task's columns with the server and the other sites, and return the completed recipe.

    Args:
        run: function that runs a recipe as `quorate.runs.federation.client.run_client` does.
        home: the client's folder.
        give_up: seconds without an answer after which to stop; None: never.
        gate: the filter that decides what may leave the client.

    Raises:
        QuorateError: if this client's data can't be read, or don't fit those of the others.
    """
    from quorate.tasks.columns.omissions import _name_section, list_merged_categories
    from quorate.tasks.data.description import judge_by_rules
    from quorate.tasks.data.deviations import deviations, list_suspect_columns

    def charge() -> None:
        """Charge this client's privacy ledger for one release of counts."""
        number = [str(identity.number)]
        charge_before(recipe, home / LEDGER, number, cost := count_privacy_charges(recipe, number, 1))
        gate.note_noise(cost)

    async def count(answer: Answer) -> None:
        """Take part in the short run that counts rows."""
        short = make_counting_recipe(recipe, answer.task["columns"])
        await run(identity, short, home / "columns", data=data, give_up=give_up, log=_discard_log, saves_model=False)

    async def ask_until_answered(question: Question) -> Answer:
        """Repeat a question until the server answers it."""
        start = time.monotonic()
        while (answer := await ask(identity, question, recipe.federation)) is None:
            silence = time.monotonic() - start
            if silence >= _SILENT and log_once:  # between two runs, there is none for a moment
                log_once.pop()("the server can't be reached yet; this client keeps retrying")
            if give_up is not None and silence >= give_up:
                raise RunError(f"the server has been unreachable for {give_up:.0f} seconds", "a larger --give-up")
            await asyncio.sleep(_PAUSE)
        return answer

    log_once = [log]
    try:
        columns, target = read_columns(recipe, data)
        if count_privacy_charges(recipe, [str(identity.number)], 1):
            await ask_until_answered(EMPTY_QUESTION)  # so that nothing is spent on a server of another protocol
        charge()
        shared = gate.release_columns(columns, target, partial(describe_shared_columns, recipe, columns, target))
    except DataError:
        rules = await ask_for_other_rules(recipe, identity, data, give_up)
        if rules is not None:
            recipe = replace(recipe, run_rules=rules)
            return await agree_as_client(run, recipe, identity, home, data, log, give_up, gate)
        if gate is OPEN_GATE:  # a site with rules reports its errors itself
            with suppress(QuorateError):
                await ask(identity, Question(own=(), compared=Compared(why=_UNREADABLE, ends=True)), recipe.federation)
        raise
    own = tuple(each.model_dump(mode="json", exclude_defaults=True) for each in shared)
    question, site = Question(own=own), recipe.tables["task"].get("site", "site.toml")
    counted, left_out = None, ""

    def find_deviations(summed: Mapping[str, Any]) -> list[Difference]:
        return deviations(columns, summed, site, summed["mixed"])

    compare: Callable[[Mapping[str, Any]], list[Difference]] = find_deviations
    if recipe.privacy._keeps_results:  # the server asks again whenever a client returns with corrected data
        compare = limit_comparisons(find_deviations, most=2 * recipe.workers)
    while True:
        answer = await ask_until_answered(question)
        if answer.state == "settled":
            if "features" not in answer.task:
                raise RecipeError("the server's task has no columns to agree on", "join with the server's recipe")
            allowed = {key for key in _SETTLED if key != "class_weights" or key in recipe.tables["task"]}
            own_task = recipe.tables["task"]
            if "weights" in own_task:
                allowed |= {key for key in _INHERITED if own_task.get(key) in (None, answer.task.get(key))}
            if recipe._evaluates_model and gate is OPEN_GATE and answer.task.get("model") == "linear":
                allowed.add("model")
                allowed |= {key for key in _OF_REGRESSION if own_task.get(key) in (None, "", answer.task.get(key))}
            if others := sorted(answer.task.keys() - allowed):  # such as other files, or code
                raise Forbidden(f"the server has changed `{others[0][:40]}` of [task] after the recipe was checked")
            require_requested_columns(recipe.tables["task"], target, answer.task["features"])
            rules = ReleaseRules.from_names(answer.rules)
            reads_otherwise = rules != recipe.rules
            recipe = replace(recipe, run_rules=rules)
            if reads_otherwise:
                columns, _ = read_columns(recipe, data)
            if left_out:
                log(DataLimit(f'{left_out}; if yours has another heading, write from = "..." in {site}'))
            if recipe.federation.compare_data and not question.comparison:
                suspect = list_suspect_columns(columns, _read_features(columns, answer), site)
                is_study = not recipe.plan(recipe.workers).trains
                report_differences(judge_by_rules(suspect, rules, is_study), "the others'", log)
            section = _name_section(recipe.tables["task"])
            for note in list_merged_categories(columns, _read_features(columns, answer)[:-1], section):
                log(DataLimit(note))
            *used, target = (each["name"] for each in answer.task["features"])
            log(f"predicts `{target}` from {len(used)} columns that all sites have")
            return recipe.with_task(answer.task)
        if answer.state == "refused":
            raise DataError(f"this client's data don't fit those of the others: {answer.why}")
        if answer.state == "wait" and answer.task and answer.task["comparison"] != question.comparison:
            differ = compare(answer.task) if recipe.federation.compare_data else []
            question = question.with_comparison(answer.task["comparison"], comparison_reply(differ))
            await _report_withdrawal(identity, question, recipe)
            report_differences(differ, "the others'", log)
        elif answer.state == "count" and answer != counted:
            left_out = answer.why
            counted = answer
            charge()
            with suppress(ClientRejected):  # the others have gone on meanwhile
                await count(answer)
        else:
            await asyncio.sleep(_PAUSE)


def _read_features(columns: ByName[Column], answer: Answer) -> list[Feature]:
    """Return the agreed features that are valid and that this client has; loading the task rejects the others."""
    from quorate.tasks.columns.encoding import Feature

    found = list[Feature]()
    for each in answer.task["features"]:
        with suppress(ValueError):
            found.append(Feature.model_validate(each))
    return [each for each in found if columns.has(each.name)]


async def _report_withdrawal(identity: ClientIdentity, question: Question, recipe: Recipe) -> None:
    """If this client withdraws because its data don't fit, tell the server, which would otherwise wait for it."""
    until = time.monotonic() + _SILENT
    while question.compared is not None and question.compared.ends and time.monotonic() < until:
        if await ask(identity, question, recipe.federation) is not None:
            return
        await asyncio.sleep(_PAUSE)


async def _refuse_training_stream(_: object, context: Any) -> None:
    """Abort the stream of a client that wants to train before the columns are agreed; the client retries."""
    await context.abort(grpc.StatusCode.UNAVAILABLE, "the clients first agree on the columns of their tables")


def _discard_log(text: str) -> None:
    """Discard a log line of a short counting run."""
