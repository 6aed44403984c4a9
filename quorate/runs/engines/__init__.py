"""The engines that execute runs: one file per engine, with a class of the same name.

The name is stored as `engine` in `run.json`, so that a stopped run is resumed on the same engine.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from quorate.core import registry
from quorate.core.devices import resolve_device
from quorate.core.errors import RecipeError, RunError, suggestion
from quorate.core.files import quote_path
from quorate.runs import run_folder
from quorate.runs.devices import with_settings
from quorate.runs.open_run import Log, OpenRun
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import Progress
from quorate.runs.validation import refuse_study
from quorate.runs.workload import workload_for_recipe
from quorate.training.prepared import PreparedTask


class Prepared(NamedTuple):
    """The recipe, loaded task and metadata of a run before its folder is created.

    Args:
        recipe: the recipe with all open settings resolved.
        facts: entries of `run.json`.
    """

    recipe: Recipe
    training: PreparedTask
    facts: Mapping[str, Any]


class Engine:
    """The base class of engines, which execute a run's program.

    `simulated`: whether it runs on one machine with a virtual clock.
    `shows_progress`: whether the launching process knows the progress; otherwise a child process displays it.
    `holds_folder`: whether the executing process locks the run folder; otherwise a child process does.
    `one_process`: whether one process runs all ranks and writes each checkpoint; otherwise each rank writes its own.
    `on_gpus`: whether its workers can compute on GPUs.
    `conducts_studies`: whether it carries out a recipe's [study].
    `workers_load_task`: whether child processes load the task, so that the launching process can free its own.
    `shares_device`: whether all ranks use one device, which `run.json` holds instead of the recipe.
    """

    simulated: ClassVar[bool] = False
    shows_progress: ClassVar[bool] = True
    holds_folder: ClassVar[bool] = True
    one_process: ClassVar[bool] = False
    on_gpus: ClassVar[bool] = True
    conducts_studies: ClassVar[bool] = False
    workers_load_task: ClassVar[bool] = False
    shares_device: ClassVar[bool] = False
    _topics_of_children: ClassVar[tuple[str, ...]] = ()  # of notes that the engine's own processes log
    device = "cpu"
    """The device that `configure` has chosen for a new run."""

    @property
    def name(self) -> str:
        """The engine's name, which is the name of its file."""
        return type(self).__module__.rpartition(".")[2]

    def take_part(
        self, create: Callable[[], Path], recipe: Recipe, data: Path | None, progress: Progress | None
    ) -> dict[str, Any] | None:
        """Take part in a run as one of several processes that a launcher has started; None if there is no launcher.

        Args:
            create: function that creates and returns the run folder; only the first process calls it.
            data: this machine's folder of data sets; None: the one that the run began with.

        Returns:
            The run's result on the first process, {} on the others.
        """
        return None

    def run_remotely(
        self, recipe: Recipe, out: Path | None, data: Path | None, progress: Progress | None, log: Log
    ) -> dict[str, Any] | None:
        """Let other machines load the task and execute the run; return None if this engine runs it locally.

        Args:
            out: the run's folder on this machine; None for a new one.
            data: the folder of data sets.

        Returns:
            The run's result.
        """
        return None

    def with_options(self, **given: Any) -> Engine:
        """Return this engine with command-line options applied; None means an option's default.

        Raises:
            RecipeError: if it has no such option.
        """
        chosen = [name for name, value in given.items() if value is not None]
        if chosen:
            raise RecipeError(f"--{chosen[0]} applies only to elastic runs", "--workers 4 --elastic")
        return self

    def configure(
        self, recipe: Recipe, device: str | None, threads: int | None, log: Log
    ) -> tuple[Recipe, dict[str, Any]]:
        """Apply the options `--device` and `--threads`; None keeps the recipe's value.

        Returns:
            The recipe with these settings, and the entries `device` and `threads` of `run.json`.

        Raises:
            RecipeError: if the recipe can't be run on that device.
        """
        if device not in (None, "cpu", "cuda", "auto"):
            raise RecipeError(
                f"each real worker uses its own GPU, so --device must be cpu, cuda or auto; got `{device}`",
                "--device cuda; the variable CUDA_VISIBLE_DEVICES selects among the GPUs",
            )
        kind = workload_for_recipe(recipe, recipe.workers)
        if device in ("cuda", "auto") and not (kind.on_gpus and self.on_gpus):
            owner = f"`{recipe.tables['program']['name']}`" if self.on_gpus else f"{self.name} runs"
            limit = f"real workers of {owner} train on the CPU only"
            if device == "cuda":
                raise RecipeError(f"{limit}, but `--device cuda` is given", "--device cpu")
            log(limit)
            device = "cpu"
        recipe = with_settings(recipe, "processes", device=device, threads=threads)
        kind.require_device(recipe)
        return recipe, {"device": recipe.processes.device, "threads": recipe.processes.threads}

    def _require_study(self, recipe: Recipe) -> None:
        """Refuse a [study] that this engine would not carry out."""
        if not self.conducts_studies:
            refuse_study(recipe, f"on the engine `{self.name}`")

    def _configure_resumed(
        self, recipe: Recipe, where: Path, device: str | None, threads: int | None, log: Log
    ) -> tuple[Recipe, dict[str, Any]]:
        """Call `configure` for a stopped run; None keeps the device or the threads that it has used.

        Raises:
            RecipeError: if this machine lacks the device.
        """
        if device is None and self.shares_device:
            device = run_folder.read(where).get("device") or "cpu"
            try:
                resolve_device(device)
            except RecipeError:
                raise RecipeError(
                    f"`{where}` has computed on {device}, which PyTorch does not find on this machine",
                    f"quorate resume {quote_path(where)} --device cpu",
                ) from None
            if device == "cpu" and recipe.processes.device == "cuda":
                log('the run continues on the CPU, as before, although its recipe has `device = "cuda"`')
        return self.configure(recipe, device, threads, log)

    def notify_finished(self, where: Path) -> None:
        """Notify participants that are still waiting that the run has finished."""

    def prepare(self, recipe: Recipe, size: int, data: Path | None, log: Log) -> Prepared:
        """Load and check the task, and resolve the recipe's open settings, before the run folder is created.

        Raises:
            QuorateError: if the recipe can't be run here.
        """
        from quorate.runs.preparation import Launcher, prepare_run

        def report(topic: str, note: str) -> None:
            if topic not in self._topics_of_children:
                log(note)

        prepared = prepare_run(
            recipe,
            size,
            load=lambda recipe: self.load(recipe, size, data),
            role=Launcher(self.simulated, self.initial_member_count(recipe, size)),
            report=report,
            warn_of_memory=lambda recipe, training: self.warn_of_memory(recipe, size, training, log),
        )
        facts = prepared.facts | self.facts(prepared.recipe, size, prepared.training, log)
        return Prepared(prepared.recipe, prepared.training, facts)

    def warn_of_memory(self, recipe: Recipe, size: int, training: PreparedTask, log: Log) -> None:
        """Log a warning if the run will not fit into the memory of this machine or of its GPU."""
        from quorate.runs.memory.shortage import warn_of_shortage

        if self.simulated:
            where = "simulation"
        elif launcher_world_size() is None:
            where = "one_machine"
        else:
            where = "worker"
        for warning in warn_of_shortage(recipe, size, training, where, self.device):
            log(warning)

    def load(self, recipe: Recipe, size: int, data: Path | None) -> PreparedTask:
        """Load the task for ranks that all run on this machine."""
        training = recipe.training(size, data, divided=True)
        training.task.train.require_all()
        return training

    def initial_member_count(self, recipe: Recipe, size: int) -> int | None:
        """Return the initial number of training ranks if membership can change during the run; otherwise None."""
        return None

    def facts(self, recipe: Recipe, size: int, training: PreparedTask, log: Log) -> dict[str, Any]:
        """Return entries of `run.json` that only runs of this engine have."""
        return {}

    def resize(self, where: Path, size: int, log: Log) -> None:
        """Adapt a stopped run's folder so that it resumes with `size` ranks.

        Raises:
            RunError: if the run can't continue with `size` ranks.
        """
        from quorate.runs.resuming.resizing import resize

        for lost in resize(where, size, self.one_process):
            log(f"changing to {size} workers discards: {lost}")

    def carry_out(self, run: OpenRun) -> dict[str, Any]:
        """Train from the last checkpoint, or from the start if there is none, and return the run's result."""
        raise NotImplementedError


def create_engine(name: str) -> Engine:
    """Create the engine that has a given name.

    Raises:
        RunError: if there is none.
    """
    known = registry.files(__name__)
    if name not in known:
        raise RunError(f"there is no engine `{name}`", suggestion(name, known))
    found: Engine = registry.load_component(__name__, name)()
    return found


def launcher_world_size() -> int | None:
    """Return the number of processes that a launcher such as torchrun has started for a run; None if there is none."""
    from quorate.core.torchrun import under_torchrun

    return int(os.environ["WORLD_SIZE"]) if under_torchrun() else None
