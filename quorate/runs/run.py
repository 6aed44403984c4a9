"""The life-cycle of a run, on every engine: it is prepared, gets its folder, is carried out, and can be resumed.

`quorate.run` is this module, and can be called: `quorate.run("first_run")` is `start("first_run")`.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from quorate.core.errors import QuorateWarning, RecipeError, RunError
from quorate.core.memory import keep_freed_memory
from quorate.core.registry import typed
from quorate.core.stop_signals import handle_signals
from quorate.core.user_modules import track_imports
from quorate.runs import engines, run_folder, workloads
from quorate.runs.engines import Engine, Prepared
from quorate.runs.open_run import Log, OpenRun
from quorate.runs.progress import progress_bar, shown
from quorate.runs.recipe.given import Described, recipe_of
from quorate.runs.recipe.recipe import Recipe, Seed, load
from quorate.runs.recorder import Progress
from quorate.runs.result import Run
from quorate.runs.trackers.selection import Track, send_run, track_run, use_trackers, warn_if_untracked
from quorate.tasks import Task
from quorate.training.prepared import PreparedTask

if TYPE_CHECKING:
    from quorate.runs.engines.elastic import Options


@track_imports()
def begin(
    recipe: Recipe,
    engine: str | Engine,
    size: int,
    out: Path | None = None,
    data: Path | None = None,
    progress: Progress | None = None,
    log: Log = lambda text: None,
    more: Mapping[str, Any] | None = None,
    show: bool = False,
) -> dict[str, Any]:
    """Run a recipe.

    Args:
        engine: where; the name of a file in `quorate.runs.engines`.
        size: number of workers.
        out: the run's folder; None for a new one below `runs/`.
        data: the folder of data sets, for tasks that read files.
        progress: is called with the number of steps done and the last evaluation.
        log: is called with a line of text for each event, such as a worker that leaves.
        more: further entries of `run.json`, e.g. the settings of a proof; see `quorate.runs.observers`.
        show: whether processes that this one starts draw the progress.

    Returns:
        The run's result: accuracy, loss, steps, clock_seconds, wall_seconds, bytes, parameters_sha256, run.

    Raises:
        QuorateError: for a mistake in the recipe, the data or the task; the folder and its checkpoints are kept.
    """
    asked = engine if isinstance(engine, str) else engine.name
    fitting = workloads.of(recipe, size).engine(recipe, asked)
    chosen = engines.of(fitting) if isinstance(engine, str) or fitting != asked else engine

    def create() -> tuple[Path, Prepared]:
        prepared = chosen.prepare(recipe, size, data, log)
        facts = {**(run_folder.INTERRUPTED if chosen.holds_folder else {}), **prepared.facts, **(more or {})}
        return run_folder.create(out, prepared.recipe, chosen.name, size, data, facts), prepared

    result = chosen.elsewhere(recipe, out, data, progress, log)
    if result is not None:
        return result
    result = chosen.take_part(lambda: create()[0], recipe, data, progress)
    if result is not None:
        return result
    where, (settled, training, _) = create()
    return _carry_out(chosen, OpenRun(where, settled, size, lambda: training, progress, log, show))


def _carry_out(engine: Engine, run: OpenRun, changes: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Carry out a run whose folder exists.

    Args:
        changes: of `run.json`, once the folder is held.
    """
    keep_freed_memory()
    if not engine.holds_folder:
        run_folder.update(run.where, changes or {})
        with track_run(run.where):
            return engine.carry_out(run)
    with handle_signals(), run_folder.held(run.where, changes):
        try:
            return engine.carry_out(run)
        except (KeyboardInterrupt, RunError) as error:
            error.add_note(run_folder.state_of(run.where))
            raise


def simulate(
    recipe: Recipe,
    size: int,
    out: Path | None = None,
    data: Path | None = None,
    progress: Progress | None = None,
    log: Log = lambda text: None,
    more: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Run a recipe on the simulator; see `begin`."""
    return begin(recipe, "simulator", size, out, data, progress, log, more)


_simulate_recipe = simulate  # `start` has an argument of that name


def processes(
    recipe: Recipe,
    size: int,
    out: Path | None = None,
    data: Path | None = None,
    show: bool = False,
    more: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Run a recipe on processes of this machine, one per worker; see `begin`."""
    return begin(recipe, "processes", size, out, data, more=more, show=show)


def elastic(
    recipe: Recipe, size: int, out: Path | None = None, data: Path | None = None, options: Options | None = None
) -> dict[str, Any]:
    """Run a recipe on workers that may join and leave, the first ones on this machine; see `begin`.

    Returns:
        The run's result, with further entries; see `quorate.runs.elastic_coordinator.coordinate`.
    """
    from quorate.runs.engines.elastic import Elastic

    engine = Elastic(options)
    return begin(recipe, engine, size, out, data, engine.options.progress, engine.options.log)


def resume(
    where: Path,
    data: Path | None = None,
    progress: Progress | None = None,
    show: bool = False,
    size: int | None = None,
    log: Log = lambda text: None,
    hosts: str | None = None,
) -> dict[str, Any]:
    """Resume a run from its last checkpoint; a finished run returns its result again.

    Args:
        data: the folder of data sets, if it has moved.
        size: the number of workers from now on; None for as many as before. The data are divided anew.
        log: is called with a line of text for each event, such as a worker that leaves.
        hosts: the machines, separated by commas, on which a run of `--hosts` continues; see `hosts_to_resume`.

    Raises:
        RunError: if the folder holds no run, or another process still writes to it.
    """
    from quorate.runs.hosts_note import read_note

    if (where / "run.json").exists() and not run_folder.is_over(where):
        warn_if_untracked(where)
    if engines.launched() is not None:
        from quorate.runs import process_worker

        return process_worker.resume_under_torchrun(where, progress, data, log)
    if kept_by := hosts_to_resume(where, hosts):
        from quorate.runs.engines.hosts import Hosts

        if size is not None:
            raise RecipeError("a run on --hosts has one worker on each machine", "leave out --workers")
        return Hosts().with_options(hosts=kept_by).resume(where, data, progress, log)
    facts = run_folder.read(where)
    if run_folder.is_over(where):
        send_run(where)
        return run_folder.recorded_result(where)
    if (note := read_note(where)) is not None:
        log(f"the run continues on this machine; {', '.join(note.hosts)} still keep its earlier state as `{note.name}`")
    chosen, folder = engines.of(facts["engine"]), data or (Path(facts["data"]) if facts["data"] else None)
    if run_folder.has_old_rules(facts) and facts.get("batching") == "vectorised":
        why = "this run began with version 0.1 or 0.2, whose vectorised simulations round differently than today's"
        warnings.warn(f"{why}: it continues, but may not end with that version's bits", QuorateWarning, stacklevel=2)
    if size is not None and size != facts["workers"]:
        chosen.resize(where, size, log)
    workers, recipe = int(run_folder.read(where)["workers"]), run_folder.recipe_of(where)

    def load_again() -> PreparedTask:
        training = chosen.load(recipe, workers, folder)
        run_folder.tell_changed_data(where, training, log)
        return training

    run = OpenRun(where, recipe, workers, load_again, progress, log, show)
    return _carry_out(chosen, run, {"data": str(folder) if folder else None})


def hosts_to_resume(where: Path, hosts: str | None) -> str | None:
    """Return the machines on which a run is resumed: the given ones, or those that alone have its last checkpoints.

    Returns:
        Their names, separated by commas; None if the run continues on this machine, or is finished.
    """
    from quorate.runs.hosts_note import read_note

    if (where / "run.json").exists() and run_folder.is_over(where):
        return None
    note = read_note(where)
    return hosts or (",".join(note.hosts) if note is not None and not note.copied else None)


def load_recipe(path: Path, seed: int | None, workers: int | None, cluster: Path | None = None) -> Recipe:
    """Read a recipe; seed, number of workers and cluster are replaced where they are given.

    Args:
        path: of a TOML file, or the name of a ready recipe.
    """
    return configured(load(path), seed, workers, cluster)


def configured(recipe: Recipe, seed: int | None, workers: int | None, cluster: Path | None = None) -> Recipe:
    """Return a recipe with another seed, number of workers and cluster, where they are given."""
    if workers is not None and workers < 1:
        raise RunError(f"a run needs at least one worker, got {workers}", "--simulate 8")
    chosen = replace(
        recipe,
        seed=recipe.seed if seed is None else typed("--seed", Seed, seed),
        workers=recipe.workers if workers is None else workers,
    )
    workloads.of(chosen, chosen.workers).require_device(chosen)
    if cluster is not None:
        from quorate.runs.recipe.cluster_file import load_cluster

        chosen = replace(chosen, cluster=load_cluster(cluster, chosen.workers))
    return chosen


def start(
    what: Described,
    *,
    simulate: int | None = None,
    workers: int | None = None,
    out: Path | str | None = None,
    data: Path | str | None = None,
    seed: int | None = None,
    cluster: Path | str | None = None,
    on_evaluation: Callable[[int, dict[str, float]], None] | None = None,
    track: Track = None,
    **tables: Any,
) -> Run:
    """Run a recipe or a task, as `quorate run` does: simulated, or on real processes of this machine.

    Args:
        what: the name of a ready recipe, a recipe's path, a recipe as a mapping, a `Task`, or a function that returns
            one. A task alone is trained by `synchronous_sgd` with Adam, for 300 steps with a batch of 32 per worker.
        simulate: the number of simulated workers; None for the recipe's.
        workers: the number of real processes instead; the task must then be a recipe's, or a function in a module.
        out: the run's folder; None for a new one below `runs/`.
        data: the folder of data sets, for tasks that read files.
        cluster: a file that describes the simulated machines.
        on_evaluation: called with the steps done and the measures, after each evaluation of a simulated run.
        track: where metrics are sent: "mlflow", "wandb", a `quorate.Tracker`, or a list of them.
        tables: of the recipe, in place of its own: `optimizer={"name": "sgd", "lr": 0.1}`, `program="gossip"`; or parts
            as objects: `algorithm=FedProx(mu=0.1)`, `codec=TopK(0.01)`.

    Returns:
        The finished run; a notebook draws it.

    Raises:
        QuorateError: for a mistake in the recipe, the data or the task.
    """
    if simulate is not None and workers is not None:
        raise RecipeError("simulate and workers exclude each other", "give one of them")
    if workers is not None and isinstance(what, Task):
        raise RecipeError(
            "real processes can't take a task from this program's memory",
            "put the task into a function of a module, and give the function",
        )
    recipe = recipe_of(what, tables)
    recipe = configured(recipe, seed, workers if workers is not None else simulate, _path(cluster))
    where, files, size = _path(out), _path(data), recipe.workers
    with use_trackers(track):
        if workers is None:
            with progress_bar(recipe.steps, label=recipe.name) as progress:
                report = progress if on_evaluation is None else _with_callback(progress, on_evaluation)
                result = _simulate_recipe(recipe, size, where, files, report, _warn_of_problem)
        else:
            result = begin(recipe, "processes", size, where, files, log=_warn_of_problem, show=shown())
    return Run(Path(result["run"]))


def _warn_of_problem(text: str) -> None:
    """Pass a line of the log on as a warning, if it is about something that the user should change."""
    from quorate.core.log import Problem

    if isinstance(text, Problem):
        warnings.warn(QuorateWarning(str(text)), stacklevel=2)


def _with_callback(progress: Progress | None, callback: Callable[[int, dict[str, float]], None]) -> Progress:
    """Return a progress function that also calls another one, once for each evaluation."""
    last: list[dict[str, float]] = [{}]

    def both(step: int, measures: dict[str, float]) -> None:
        if progress is not None:
            progress(step, measures)
        if measures is not last[0] and measures:
            last[0] = measures
            callback(step, dict(measures))

    return both


def _path(given: Path | str | None) -> Path | None:
    return None if given is None else Path(given)


class _Callable(ModuleType):
    """A module that can be called: `quorate.run` was this module before it became a function."""

    def __call__(self, *args: Any, **kwargs: Any) -> Run:
        return start(*args, **kwargs)


sys.modules[__name__].__class__ = _Callable
