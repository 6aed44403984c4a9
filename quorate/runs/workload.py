"""The interface of workloads, the kinds of model that a run trains, and the lookup of a run's kind.

`quorate.programs.Plan.workload` names a program's kind, which is a file of `quorate.runs.workloads`. General code calls
the `Workload` wherever kinds of runs differ, and imports no specific one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from rich.console import RenderableType
from torch import Tensor

from quorate.core import registry, units
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, RunError, suggestion
from quorate.runs.progress import Write, progress_bar, write_line
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Task
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.engines import Recorder
    from quorate.runs.memory.estimates import MemoryForecast
    from quorate.runs.trace_sums import Forecast

_PACKAGE = "quorate.runs.workloads"


class Details(NamedTuple):
    """The output of `quorate check` that is specific to one kind of workload.

    Args:
        lines: (label, text) lines.
        hints: suggestions for better settings.
        exchanging: number of ranks that exchange updates; 0 if none do.
        cluster: a cluster with the links between these ranks.
        tables: further output of `--details`.
    """

    lines: Sequence[tuple[str, str]]
    hints: Sequence[str]
    exchanging: int
    cluster: Cluster
    tables: Sequence[RenderableType] = ()


class Workload:
    """The base class for the kinds of model that programs train; subclasses override what differs."""

    fits_one_machine: ClassVar[bool] = False
    """Whether one machine could hold the model and all data, as far as the program says."""
    on_gpus: ClassVar[bool] = True
    """Whether real processes can train this workload on GPUs."""

    def require_device(self, recipe: Recipe) -> None:
        """Refuse a recipe that asks for GPUs which its program would not use.

        Raises:
            RecipeError: naming the program.
        """
        if recipe.processes.device != "cpu" and not self.on_gpus:
            name = recipe.tables["program"]["name"]
            raise RecipeError(
                f"real workers of `{name}` train on the CPU only, but GPUs are requested",
                'device = "cpu" in [processes]; a simulation takes --device cuda',
            )

    def engine(self, recipe: Recipe, asked: str) -> str:
        """Return the name of the engine that runs this workload when the engine `asked` is requested.

        Raises:
            RecipeError: if the program can't run there.
        """
        return asked

    def facts(self, recipe: Recipe, size: int) -> dict[str, Any]:
        """Return entries of `run.json` that only runs of this kind have."""
        return {}

    def describe_topic(self, recipe: Recipe, about: str) -> list[tuple[str, str]]:
        """Return this workload's (label, text) lines of `quorate check` on one topic.

        Args:
            about: the topic: "members", the "weights" of their updates, the "readers" of the updates, or the "noise" in
                them.
        """
        return []

    def collect_warnings(self, recipe: Recipe, training: PreparedTask) -> list[tuple[str, str]]:
        """Return (label, text) lines of `quorate check` that depend on the model and its data."""
        return []

    def describe_expected_effects(self, recipe: Recipe, training: PreparedTask) -> list[str]:
        """Return notes on how the settings will affect this model, which a run logs at its start."""
        return []

    def details(self, recipe: Recipe, data: Path | None) -> Details:
        """Return the workload-specific lines, hints and tables of `quorate check`, given the model and the machines.

        Args:
            data: the folder of data sets.

        Raises:
            RecipeError: if the run is not possible.
        """
        return Details([], [], recipe.workers, recipe.cluster)

    def progress(self, recipe: Recipe, show: bool, write: Write = write_line) -> AbstractContextManager[Any]:
        """Draw the progress of a run on standard error; yields the callback that moves it.

        Args:
            write: function that receives a progress line each minute if no bar is shown.
        """
        return progress_bar(recipe.steps, show, write=write)

    def adapt(self, recipe: Recipe, task: Any) -> Any:
        """Convert a loaded task to the form that the server, the ranks and the trained model use."""
        return task

    def load(self, recipe: Recipe, task: Any, size: int, device: str) -> PreparedTask:
        """Prepare a loaded task for the ranks of a run.

        Args:
            task: the task, as the recipe's [task] returns it.
        """
        raise NotImplementedError

    def require_possible(self, recipe: Recipe, training: PreparedTask) -> None:
        """Reject, before the run begins, a recipe that can't work with this model or these data.

        Raises:
            QuorateError: with a hint on what is possible.
        """

    def first_step(self, recipe: Recipe, size: int, training: PreparedTask) -> None:
        """Simulate the first step as a run does, to see whether it can begin; see `quorate.runs.forecast.check_run`."""

    def _try_later_batches(self, recipe: Recipe, training: PreparedTask) -> None:
        """Try the model on batches of sizes that the first step may not have, and refuse the run if it fails."""

    def _explain_idle_settings(self, recipe: Recipe, training: PreparedTask) -> dict[str, str]:
        """Return the settings that would have no effect on this model, with the reasons; see `Plan.idle_settings`."""
        return {}

    def _simulate(self, recipe: Recipe, size: int, training: PreparedTask, recorder: Recorder) -> None:
        """Simulate the program without a run folder, until it ends or the recorder raises an exception."""
        raise NotImplementedError

    def resolve_open_settings(
        self, recipe: Recipe, size: int, training: PreparedTask, *, simulated: bool
    ) -> tuple[Recipe, dict[str, Any]]:
        """Resolve the settings that a recipe leaves open, before its run begins.

        Returns:
            The recipe with the decisions, and entries of `run.json`.

        Raises:
            RecipeError: if the run is not possible.
        """
        return recipe, {}

    def combine_rank_results(self, returned: Sequence[Any]) -> Any:
        """Return the parameters to evaluate and save, from the return values of this process's ranks."""
        return returned[0]

    def save(
        self, where: Path, ranks: Sequence[int], returned: Sequence[Any], training: PreparedTask, whole: bool
    ) -> None:
        """Save the parts of the model that only this process has, in addition to the parameters that rank 0 saves.

        Args:
            where: the run's folder.
            ranks: the ranks of this process.
            whole: whether these are all ranks.
        """

    def join_saved_parameters(
        self, where: Path, size: int, parameters: Any, training: PreparedTask, whole: bool
    ) -> Any:
        """Return the parameters of the whole model, or their digest, after all processes have saved their parts.

        Args:
            parameters: the parameters of rank 0.
            whole: whether one process has run all ranks.
        """
        return parameters

    def latest_parameters(self, run: Path) -> tuple[int, Tensor] | None:
        """Return the completed steps and the latest parameters (d,) of an unfinished run; None if they are unknown."""
        return None

    def trained_parameters(
        self, run: Path, recipe: Recipe, training: Training, parameters: Tensor, client: int | None
    ) -> Tensor:
        """Return the parameters (d,) of a finished run's model, or of a client's personal model.

        Args:
            run: the run folder.
            parameters: the parameters stored in the run folder.

        Raises:
            RunError: if some are missing, or there is no such client.
        """
        if client is not None:
            raise RunError(f"`{run}` has no clients, and no client {client}", "leave out --client for the global model")
        return parameters

    def _restore_task(self, run: Path, recipe: Recipe, task: Any, tensors: Mapping[str, Tensor]) -> Task:
        """Return a task that has no module as a `Task` whose model has a finished run's tensors."""
        raise NotImplementedError

    def faster_alone(self, seconds: float, computing: float, workers: int) -> str:
        """Return a sentence if one machine would train the same model sooner than all workers; else "".

        Args:
            seconds: the duration of the run.
            computing: the compute seconds of all workers together.
        """
        if not self.fits_one_machine or workers == 1 or not 0 < computing < seconds:
            return ""
        alone, together = units.seconds(computing), units.seconds(seconds)
        return f"one machine alone is faster: {alone} instead of {together}, if it may hold all the data"

    def outcome(self, where: Path, facts: Mapping[str, Any]) -> list[str]:
        """Return the lines of a run's result summary that are specific to this workload.

        Args:
            where: the run's folder.
            facts: the content of the run's `run.json`.
        """
        return []

    def _describe_start(self, recipe: Recipe, *, is_simulated: bool) -> list[str]:
        """Return the lines with which `quorate run` says what will happen."""
        return []

    def _arrange_check(self, recipe: Recipe, lines: list[tuple[str, str]], *, details: bool) -> list[tuple[str, str]]:
        """Return the (label, text) lines of `quorate check` as they are printed."""
        return lines

    def _summarize(self, where: Path, facts: Mapping[str, Any], room: int) -> list[str]:
        """Return the main lines of `outcome`, the most important first.

        The first `room` lines are shown, and all that begin with "warning:".
        """
        return self.outcome(where, facts)

    def resize_run(self, where: Path, recipe: Recipe, size: int, one_process: bool) -> list[str]:
        """Adapt a stopped run to `size` ranks, and return descriptions of the state that is discarded.

        Args:
            one_process: whether one process writes the checkpoints of all ranks.

        Raises:
            RunError: if the program can't continue with `size` ranks.
        """
        raise NotImplementedError

    def forecast(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast a run on the machines of the recipe's cluster; see `quorate.runs.forecast.forecast`."""
        raise NotImplementedError

    def forecast_memory(self, recipe: Recipe, size: int, training: PreparedTask) -> MemoryForecast | None:
        """Forecast the peak memory of a run; None if that is not possible for this kind."""
        return None

    def forecast_step(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast a step in the middle of a run; see `quorate.runs.forecast.forecast_step`."""
        raise NotImplementedError


def workload_for_recipe(recipe: Recipe, size: int) -> Workload:
    """Return the `Workload` of a recipe's program on `size` ranks."""
    return create_workload(recipe.plan(size).workload)


def workload_for_run(facts: Mapping[str, Any]) -> Workload:
    """Return the `Workload` of a stored run from its `run.json`; that of 0.2 says only whether it is federated."""
    return create_workload(facts.get("workload") or ("federated" if facts.get("federated") else "replicated"))


def create_workload(name: str) -> Workload:
    """Return a workload by the name of its file.

    Raises:
        RunError: if there is none.
    """
    if name not in registry.files(_PACKAGE):
        raise RunError(f"there is no workload `{name}`", suggestion(name, registry.files(_PACKAGE)))
    found: Workload = registry.load_component(_PACKAGE, name)()
    return found


def show_progress(recipe: Recipe, show: bool, write: Write = write_line) -> AbstractContextManager[Any]:
    """Draw the progress of a recipe's run; see `Workload.progress`."""
    return workload_for_recipe(recipe, recipe.workers).progress(recipe, show, write)
