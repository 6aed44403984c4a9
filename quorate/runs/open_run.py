"""An open run: the only place where a recipe's program is connected to an engine.

An engine provides nodes to the program. Everything else that the program needs on each node is assembled here: the
prepared task, and an exchange with the chosen codec, the model's layout, the attack, and the recorder's callbacks. When
the program ends, its result is also evaluated, saved and reported here, whichever engine ran it.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

from quorate.core.checkpoint import Checkpoint
from quorate.core.errors import Diverged, QuorateError, RecipeError, RunError, _RunDiverged
from quorate.core.memory import release_freed_memory
from quorate.core.metrics import read_directions
from quorate.core.run_facts import is_simulated
from quorate.engines.trace import Trace
from quorate.exchange.collectives import _get_setting
from quorate.exchange.exchange import Exchange
from quorate.runs import run_folder
from quorate.runs.early_stopping import TrainingEnded, describe_result, make_best_model
from quorate.runs.initial_parameters import InitialParameters
from quorate.runs.model.signature_file import save_signature
from quorate.runs.observers import attach_observers
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import Progress, RunRecorder
from quorate.runs.special_parameters import note_unused_parameters
from quorate.runs.workload import Workload, workload_for_recipe
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.runs.stop_checkpoint import StopCheckpoint

Log = Callable[[str], None]
_FEWER_ATTACKERS = "a smaller `f` in [adversary], or a gradient code or an [aggregator] that withstands more attackers"


@dataclass(frozen=True)
class Program:
    """A recipe's program, which an engine calls with each of its nodes.

    Args:
        function: (node, training, exchange) -> coroutine.
    """

    function: Callable[..., Coroutine[Any, Any, Any]]
    training: PreparedTask
    exchange: Exchange

    def __call__(self, node: Any) -> Coroutine[Any, Any, Any]:
        """Return the program's coroutine for a node; on a simulated node, encoding time is charged to its clock."""
        exchange = self.exchange
        if hasattr(node, "timed"):
            exchange = node.timed(exchange)
        return self.function(node, self.training, exchange)


def build_program(
    recipe: Recipe,
    size: int | None,
    training: PreparedTask,
    exchange: Exchange | None = None,
    settings: Mapping[str, Any] | None = None,
    *,
    old_rules: bool = False,
    **callbacks: Any,
) -> Program:
    """Bind a recipe's program to the prepared task and the exchange that it needs on each node.

    Args:
        size: number of ranks; None if it changes in the run.
        exchange: an exchange to use instead of the one from `build_run_exchange`.
        settings: program settings that override the recipe's.
        old_rules: whether the program continues a run of version 0.1 or 0.2; see `run_folder.has_old_rules`.
        callbacks: callbacks to set on the exchange.
    """
    if recipe.epochs is not None and "steps" not in (settings or {}):
        raise RecipeError(
            "the recipe's `epochs` have not been converted to steps",
            "call `with_steps` of the recipe with the loaded task",
        )
    if old_rules and isinstance(training, Training):
        training.old_rules = True
    if exchange is None:
        exchange = build_run_exchange(recipe, size, training)
    exchange = note_unused_parameters(training, recipe.plan(size or recipe.workers), exchange)
    return Program(partial(recipe.program, **(settings or {})), training, replace(exchange, **callbacks))


def build_run_exchange(
    recipe: Recipe, size: int | None, training: PreparedTask, facts: Mapping[str, Any] | None = None
) -> Exchange:
    """Build the exchange through which a run's ranks send updates, with its codec, layout and attack.

    Args:
        size: number of ranks; None if it changes in the run.
        facts: the content of `run.json`, with the choice of an `adaptive` codec; None: choose it for the recipe's
            cluster.
    """
    exchange = recipe.exchange
    if recipe.chooses_codec:
        from quorate.runs import codec_selection

        if facts is None:
            facts = codec_selection.choose_for_cluster(recipe, size or recipe.workers, training)
        exchange = codec_selection.resolve_exchange(recipe, facts)
    exchange = exchange.laid_out(training.layout)
    if size is None:
        return exchange
    return recipe.attacked(exchange, size)


def is_divergence(error: QuorateError) -> bool:
    """Return whether an error, or one that has caused it, means that the training has hit NaN or infinity."""
    cause: BaseException | None = error
    seen = set[int]()  # an error that is raised again may be among its own causes
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        if isinstance(cause, Diverged):
            return True
        cause = cause.__cause__
    return False


class _Finishing(NamedTuple):
    """The functions that follow a run's training; see `quorate.runs.finishing`."""

    conduct_study: Callable[[OpenRun], None]
    diagnose: Callable[[OpenRun, Any, Mapping[str, float], Mapping[str, Any] | None], Mapping[str, Any]]


@dataclass
class OpenRun:
    """A run in progress, whose folder this process has locked.

    Args:
        where: the run folder.
        size: the initial number of ranks.
        load: function that prepares the task for the ranks that run here.
        progress: callback that receives the number of completed steps and the last evaluation.
        log: callback that receives a line of text for each event.
        show: whether child processes display the progress.
        members_change: whether the program restarts when ranks leave or join.
    """

    where: Path
    recipe: Recipe
    size: int
    load: Callable[[], PreparedTask]
    progress: Progress | None = None
    log: Log = lambda text: None
    show: bool = False
    members_change: bool = False
    baselines: dict[str, Mapping[str, float]] = field(default_factory=dict)
    """Metrics of baseline runs, by name, with which the diagnosis compares this run."""
    stop: StopCheckpoint | None = None
    """Writes a checkpoint when a signal stops the run; None: a signal stops it at once."""
    poll: Callable[[], None] | None = None
    """A function that is called repeatedly while this process waits for the workers that it has started."""
    finishing: _Finishing | None = None
    """Carries out the [study] and the diagnosis; None for a run that has neither, such as a fold of another run."""

    @cached_property
    def facts(self) -> Mapping[str, Any]:
        """The content of `run.json`; on real processes, the entries that they have agreed on."""
        return run_folder.read(self.where)

    @cached_property
    def training(self) -> PreparedTask:
        """The task, prepared for the ranks that run here."""
        return self.load()

    def unload(self) -> None:
        """Free the memory of the task, which is loaded again if it is needed."""
        if vars(self).pop("training", None) is not None:
            gc.collect()
            release_freed_memory()

    def offload_initial(self) -> InitialParameters | None:
        """Move the initial parameters to disk if the program allows it, and return their handle for the recorder."""
        if not self.recipe.plan(self.size).updates_in_place or type(self.training) is not Training:
            return None
        return InitialParameters(self.training, self.where)

    def recorder(
        self, ranks: Sequence[int], writers: int, trace: Trace, resumed: Checkpoint | None = None, **more: Any
    ) -> RunRecorder:
        """Create the `RunRecorder` for the given ranks.

        Args:
            writers: number of ranks that are recorded, here or by other processes.
            more: further arguments of `RunRecorder`.
        """
        options: dict[str, Any] = {
            "settings": self.recipe.record,
            "progress": self.progress,
            "best": None,
            "last": self.recipe.program.keywords.get("rounds", self.recipe.steps),
            **more,
            "stop": self.stop,
            "_checks_program": self.recipe._has_own_program,
        }
        if ranks[0] == 0 and "best" not in more:
            options["best"] = make_best_model(self.recipe, self.training)
        return RunRecorder(self.where, ranks, writers, training=self.training, trace=trace, resumed=resumed, **options)

    def program(self, record: Any, exchange: Exchange | None = None) -> Program:
        """Build the run's program, with an exchange that reports to the callbacks of `record`.

        Args:
            exchange: an exchange to use instead of the one that the run folder describes.
        """
        size = None if self.members_change else self.size
        if exchange is None:
            exchange = build_run_exchange(self.recipe, size, self.training, self.facts)
        if _get_setting(exchange.collective, "links") == "measured":
            from quorate.runs.measured_links import report_links

            exchange = report_links(exchange, self.where)
        old_rules = run_folder.has_old_rules(run_folder.read(self.where))
        return build_program(self.recipe, size, self.training, exchange, old_rules=old_rules, **record.callbacks)

    @contextmanager
    def open_records(
        self, record: Any, ranks: Sequence[int], recorder: Any = None, exchange: Exchange | None = None
    ) -> Iterator[Records]:
        """Yield the `Records` with which an engine trains the given ranks; close the recorder afterwards.

        Args:
            record: the run recorder of these ranks.
            recorder: a wrapper that forwards the ranks' commits to `record`; None: they commit to `record` directly.
            exchange: an exchange to use instead of the one that the run folder describes.
        """
        with closing(record), ExitStack() as observers:
            recorder = recorder or record
            if not self.members_change:
                recorder = observers.enter_context(attach_observers(recorder, self.where, ranks, self.size))
            try:
                with nullcontext() if self.stop is None else self.stop.deferring():
                    yield Records(self, record, ranks, recorder, exchange)
            except QuorateError as error:
                if not is_divergence(error):
                    raise
                is_whole = len(ranks) == self.size or is_simulated(self.facts)
                raise self._explain_divergence(error, is_whole) from error

    def diagnose(
        self,
        parameters: Any = None,
        measures: Mapping[str, float] = MappingProxyType({}),
        trace: Mapping[str, Any] | None = None,
    ) -> Mapping[str, Any]:
        """Diagnose the model, store the diagnosis in `run.json` and return it.

        A failed diagnosis does not fail the run.

        Args:
            parameters: the trained parameters; None if the run diverged, in which case it has neither metrics nor a
                trace.
            trace: the summary of all ranks.
        """
        if self.finishing is None:
            return {}
        return self.finishing.diagnose(self, parameters, measures, trace)

    def _explain_divergence(self, error: QuorateError, is_whole: bool) -> QuorateError:
        """Return the error of a run whose loss was not finite, with the cause added if one is found.

        Args:
            is_whole: whether this process runs all ranks, so that no other process waits for the diagnosis.
        """
        from quorate.runs.recipe.attackers import too_many_attackers

        found: Mapping[str, Any] = {}
        if is_whole:
            found = self.diagnose()
        cause = too_many_attackers(self.recipe, self.size)
        if cause:
            return _RunDiverged(f"{error.problem}: {cause}", _FEWER_ATTACKERS)
        return _add_cause(error, found)


def _add_cause(error: QuorateError, found: Mapping[str, Any]) -> QuorateError:
    """Return the error of a diverged run with what its diagnosis has found, if anything."""
    if not (found.get("diverged") and found["conclusion"] and found["why"]):
        return error
    return _RunDiverged(f"{error.problem}: {found['conclusion']}. {found['why']}", found["hint"] or error.hint)


@dataclass
class Records:
    """Drives a run's recorder from the first step to the result: training, saving, evaluation and report.

    Args:
        record: the object that evaluates and writes: a `RunRecorder`, or the recorder of several membership epochs.
        ranks: the ranks of this process.
        recorder: the recorder to which these ranks commit.
        exchange: an exchange to use instead of the one that the run folder describes.
    """

    run: OpenRun
    record: Any
    ranks: Sequence[int]
    recorder: Any
    exchange: Exchange | None = None
    measures: dict[str, float] = field(default_factory=dict)
    """The metrics of the trained model."""
    parameters: Any = None

    @cached_property
    def program(self) -> Program:
        """The program that the ranks run."""
        return self.run.program(self.record, self.exchange)

    def train(self, engine: Callable[[Program], Sequence[Any]]) -> None:
        """Run the program until it ends, or early stopping ends it; then save and evaluate the model.

        Args:
            engine: function that runs a program on these ranks, and returns each rank's return value.
        """
        try:
            returned: Sequence[Any] = engine(self.program)
        except TrainingEnded as end:
            if 0 in self.ranks:
                run_folder.update(self.run.where, {run_folder.ENDED_EARLY: str(end)})
            returned = ()
        self.end(returned)

    def end(self, returned: Sequence[Any]) -> None:
        """Save and evaluate the model.

        Args:
            returned: the program's return value on each of these ranks; empty if early stopping ended it.
        """
        run = self.run
        if run.stop is not None:
            run.stop.end_training(complete=bool(returned))
        last = None
        if returned:
            last = self._workload.combine_rank_results(returned)
        self.parameters = self.record.best(last)
        if run.recipe.plan(run.size).trains:
            self.measures = self.record.finish(self.parameters)
        else:
            self.measures = self.record.finish(self.parameters, False)

        facts: dict[str, Any] = {**describe_result(run.recipe, run.training, self.record.has_selected)}
        directions = read_directions(getattr(run.training.task, "metrics", {}))
        if directions:
            facts["higher_is_better"] = directions
        if facts and 0 in self.ranks:
            run_folder.update(run.where, facts)
        if 0 in self.ranks or run.recipe.plan(run.size).by_columns:
            save_signature(run.where, run.training, run.recipe.privacy, min(self.ranks))
        self._workload.save(run.where, self.ranks, returned, run.training, self._is_whole)

    def result(self, trace: Mapping[str, Any]) -> dict[str, Any]:
        """Write the result and the report of the run, and return the result; one process calls this.

        Args:
            trace: the summary of all ranks.
        """
        run = self.run
        parameters = self._workload.join_saved_parameters(
            run.where, run.size, self.parameters, run.training, self._is_whole
        )
        self.record.close()  # the report reads its files
        if parameters is not self.parameters and not isinstance(parameters, str):
            self.record.measure_again(parameters, self.measures)
        if run.finishing is not None:
            run.finishing.conduct_study(run)
        found = run.diagnose(parameters, self.measures, trace)
        try:
            result: dict[str, Any] = self.record.write_result(run.recipe, parameters, self.measures, trace)
        except RunError as error:  # the test loss is not finite
            raise _add_cause(error, found) from None
        return result

    @property
    def _is_whole(self) -> bool:
        """Whether one process runs all ranks."""
        return len(self.ranks) == self.run.size

    @property
    def _workload(self) -> Workload:
        """Return the workload for the run's recipe and number of workers."""
        return workload_for_recipe(self.run.recipe, self.run.size)
