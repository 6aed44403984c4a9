"""What a run trains: a file here for each kind, with a class of its name that overrides what differs.

`quorate.programs.Plan.workload` names the kind of a program. General code asks it wherever kinds of runs differ, and
imports no single one.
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
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.runs.memory.estimates import MemoryForecast
    from quorate.runs.trace_sums import Forecast


class Details(NamedTuple):
    """What `quorate check` prints of one kind of run only.

    Args:
        lines: (label, text).
        hints: what would be better.
        exchanging: number of ranks that exchange updates; 0 if none do.
        cluster: with the links between these.
        tables: further output of `--details`.
    """

    lines: Sequence[tuple[str, str]]
    hints: Sequence[str]
    exchanging: int
    cluster: Cluster
    tables: Sequence[RenderableType] = ()


class Workload:
    """What a program trains."""

    fits_one_machine: ClassVar[bool] = False
    """Whether one machine could hold the model and all data, as far as the program says."""
    on_gpus: ClassVar[bool] = True
    """Whether real processes can train it on GPUs."""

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
        """Return the name of the engine of a run, in place of the one that was asked for.

        Raises:
            RecipeError: if the program can't run there.
        """
        return asked

    def facts(self, recipe: Recipe, size: int) -> dict[str, Any]:
        """Return entries of `run.json` that only runs of this kind have."""
        return {}

    def described(self, recipe: Recipe, about: str) -> list[tuple[str, str]]:
        """Return (label, text) lines of `quorate check` that only runs of this kind have.

        Args:
            about: "members", the "weights" of their updates, the "readers" of these, or the "noise" in them.
        """
        return []

    def warned(self, recipe: Recipe, training: PreparedTask) -> list[tuple[str, str]]:
        """Return (label, text) lines of `quorate check` that depend on the model and its data."""
        return []

    def expected(self, recipe: Recipe, training: PreparedTask) -> list[str]:
        """Return sentences on what settings mean for this model, which a run logs at its start."""
        return []

    def details(self, recipe: Recipe, data: Path | None) -> Details:
        """Return what the model and the machines mean for a run.

        Args:
            data: the folder of data sets.

        Raises:
            RecipeError: if the run is not possible.
        """
        return Details([], [], recipe.workers, recipe.cluster)

    def progress(self, recipe: Recipe, show: bool, write: Write = write_line) -> AbstractContextManager[Any]:
        """Draw the progress of a run on standard error; yields the callback that moves it.

        Args:
            write: if nobody watches, it takes a line each minute.
        """
        return progress_bar(recipe.steps, show, write=write)

    def adapt(self, recipe: Recipe, task: Any) -> Any:
        """Return a loaded task as the server, the ranks and the trained model use it."""
        return task

    def load(self, recipe: Recipe, task: Any, size: int, device: str) -> PreparedTask:
        """Return a task prepared for the ranks of a run.

        Args:
            task: as the recipe's [task] returns it.
        """
        raise NotImplementedError

    def require_possible(self, recipe: Recipe, training: PreparedTask) -> None:
        """Refuse a recipe whose run the model or the data would stop, before it begins.

        Raises:
            QuorateError: with what is possible.
        """

    def first_step(self, recipe: Recipe, size: int, training: PreparedTask) -> None:
        """Simulate the first step as a run does, to see whether it can begin; see `quorate.runs.forecast.summary`."""

    def settled(
        self, recipe: Recipe, size: int, training: PreparedTask, *, simulated: bool
    ) -> tuple[Recipe, dict[str, Any]]:
        """Decide what a recipe leaves open, before its run begins.

        Returns:
            The recipe with the decisions, and entries of `run.json`.

        Raises:
            RecipeError: if the run is not possible.
        """
        return recipe, {}

    def whole(self, returned: Sequence[Any]) -> Any:
        """Return the parameters to evaluate and to save, from what the ranks of this process have returned."""
        return returned[0]

    def save(
        self, where: Path, ranks: Sequence[int], returned: Sequence[Any], training: PreparedTask, whole: bool
    ) -> None:
        """Save what only this process has, beside the parameters of `whole` that rank 0 saves.

        Args:
            where: the run's folder.
            ranks: of this process.
            whole: whether these are all ranks.
        """

    def joined(self, where: Path, size: int, parameters: Any, training: PreparedTask, whole: bool) -> Any:
        """Return the parameters of the whole model, or their digest, when all processes have saved theirs.

        Args:
            parameters: of rank 0.
            whole: whether one process has run all ranks.
        """
        return parameters

    def newest(self, run: Path) -> tuple[int, Tensor] | None:
        """Return the steps done of a run that has not finished, and its parameters (d,); None if they are unknown."""
        return None

    def trained(self, run: Path, recipe: Recipe, training: Training, parameters: Tensor, client: int | None) -> Tensor:
        """Return the parameters (d,) of a finished run's model, or of a client's own one.

        Args:
            run: its folder.
            parameters: that it holds.

        Raises:
            RunError: if some are missing, or there is no such client.
        """
        if client is not None:
            raise RunError(f"`{run}` has no clients, and no client {client}", "leave out --client for the global model")
        return parameters

    def faster_alone(self, seconds: float, computing: float, workers: int) -> str:
        """Return a sentence if one machine would train the same model sooner than all workers; else "".

        Args:
            seconds: of the run.
            computing: seconds of all workers together.
        """
        if not self.fits_one_machine or workers == 1 or not 0 < computing < seconds:
            return ""
        alone, together = units.seconds(computing), units.seconds(seconds)
        return f"one machine alone is faster: {alone} instead of {together}, if all data may lie there"

    def outcome(self, where: Path, facts: Mapping[str, Any]) -> list[str]:
        """Return lines on the result of a run that only this kind has.

        Args:
            where: the run's folder.
            facts: what its `run.json` holds.
        """
        return []

    def resized(self, where: Path, recipe: Recipe, size: int, one_process: bool) -> list[str]:
        """Make a stopped run one of another number of ranks, and return what is lost by that, in words.

        Args:
            one_process: whether one process writes the checkpoints of all ranks.

        Raises:
            RunError: if the program can't continue with so many.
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


def of(recipe: Recipe, size: int) -> Workload:
    """Return what a recipe's program trains on a number of ranks."""
    return named(recipe.plan(size).workload)


def of_run(facts: Mapping[str, Any]) -> Workload:
    """Return what a run has trained, from what its `run.json` holds; release 0.2 noted federations only."""
    return named(facts.get("workload") or ("federated" if facts.get("federated") else "replicated"))


def named(name: str) -> Workload:
    """Return a workload by the name of its file.

    Raises:
        RunError: if there is none.
    """
    if name not in registry.files(__name__):
        raise RunError(f"there is no workload `{name}`", suggestion(name, registry.files(__name__)))
    found: Workload = registry.named(__name__, name)()
    return found


def progress(recipe: Recipe, show: bool, write: Write = write_line) -> AbstractContextManager[Any]:
    """Draw the progress of a recipe's run; see `Workload.progress`."""
    return of(recipe, recipe.workers).progress(recipe, show, write)
