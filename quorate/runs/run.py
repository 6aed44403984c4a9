"""The life cycle of a run on every engine: it is prepared, gets its folder, is executed, and can be resumed."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import cache, partial
from inspect import isfunction
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from quorate.core.devices import check_options
from quorate.core.errors import RecipeError, RunError
from quorate.core.log import Notice
from quorate.core.memory import collecting_less_garbage, keep_freed_memory
from quorate.core.registry import convert_value
from quorate.core.settings import EarlyStoppingSettings
from quorate.core.stop_signals import handle_signals
from quorate.core.user_modules import track_imports
from quorate.core.warning_kinds import Expense, WarningText, issue_warning
from quorate.runs import engines, run_folder
from quorate.runs.devices import suggest_gpu, with_settings
from quorate.runs.engines import Engine, Prepared
from quorate.runs.finishing import FINISHING
from quorate.runs.open_run import Log, OpenRun
from quorate.runs.progress import progress_bar, write_line
from quorate.runs.recipe.recipe import Recipe, Seed, load
from quorate.runs.recorder import Progress
from quorate.runs.result import Run
from quorate.runs.trackers.selection import Track, send_run, track_run, use_trackers, warn_if_untracked
from quorate.runs.workload import workload_for_recipe
from quorate.tasks import AnyData
from quorate.training.prepared import PreparedTask

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from quorate.core.cluster import Cluster
    from quorate.runs.engines.elastic import Options
    from quorate.runs.recipe.given import Described

Tables = Mapping[str, Mapping[str, Any]]
_HARDWARE = ("simulator", "processes")  # the tables with devices and threads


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
    watch: Callable[[OpenRun], AbstractContextManager[None]] = lambda run: nullcontext(),
    *,
    device: str | None = None,
    threads: int | None = None,
) -> dict[str, Any]:
    """Start a new run of a recipe on an engine, and return its result.

    Args:
        engine: the engine, or the name of its file in `quorate.runs.engines`.
        size: number of workers.
        out: the run's folder; None for a new one below `runs/`.
        data: the folder of data sets, for tasks that read files.
        progress: callback that receives the number of completed steps and the last evaluation.
        log: callback that receives a line of text for each event, such as a worker that leaves.
        more: further entries of `run.json`, e.g. the settings of a proof; see `quorate.runs.observers`.
        show: whether child processes display the progress.
        watch: function that returns a context in which the prepared run is executed.
        device: where the model computes, as `--device`; None for the recipe's.
        threads: the number of PyTorch's threads in each process; None for the recipe's.

    Returns:
        The run's result: accuracy, loss, steps, clock_seconds, wall_seconds, bytes, parameters_sha256, run.

    Raises:
        QuorateError: if the recipe, the data or the task has a mistake; the folder and its checkpoints are kept.
    """
    chosen = _choose_engine(recipe, engine, size)
    check_options(device, threads)
    chosen._require_study(recipe)
    if chosen.simulated and run_folder.PROOF in (more or {}):  # it is verified on the CPU
        device = device or "cpu"
    more = {"recipe_sha256": run_folder._hash_recipe(recipe), **(more or {})}
    recipe, hardware = chosen.configure(recipe, device, threads, log)
    chosen.device = hardware["device"]

    def create() -> tuple[Path, Prepared]:
        """Prepare the run on the engine and create its folder; return both."""
        prepared = chosen.prepare(recipe, size, data, log)
        facts = {"simulated": chosen.simulated, **hardware, **prepared.facts, **(more or {})}
        if chosen.holds_folder:
            facts = run_folder.INTERRUPTED | facts
        return run_folder.create(out, prepared.recipe, chosen.name, size, data, facts), prepared

    result = chosen.run_remotely(recipe, out, data, progress, log)
    if result is not None:
        return result
    result = chosen.take_part(lambda: create()[0], recipe, data, progress)
    if result is not None:
        return result
    with collecting_less_garbage():  # loading a task imports libraries
        where, prepared = create()
    load_again = partial(chosen.load, prepared.recipe, size, data)
    run = OpenRun(where, prepared.recipe, size, load_again, progress, log, show, finishing=FINISHING)
    run.training = prepared.training
    del prepared  # so that the run can free the task
    with watch(run):
        if chosen.workers_load_task:
            run.unload()
        return _carry_out(chosen, run)


def _choose_engine(recipe: Recipe, asked: str | Engine, size: int) -> Engine:
    """Return the engine that was asked for, or the one that takes its place for the recipe's workload."""
    workload = workload_for_recipe(recipe, size)
    if isinstance(asked, str):
        return engines.create_engine(workload.engine(recipe, asked))
    fitting = workload.engine(recipe, asked.name)
    if fitting == asked.name:
        return asked
    return engines.create_engine(fitting)


def _carry_out(
    engine: Engine, run: OpenRun, changes: Mapping[str, Any] | None = None, tables: Tables | None = None
) -> dict[str, Any]:
    """Execute a run whose folder exists, locking the folder if the engine requires it, and return the result.

    Args:
        changes: entries to update in `run.json` once the folder is locked.
        tables: settings to update in `recipe.toml` at the same time.
    """
    keep_freed_memory()
    if not engine.holds_folder:
        run_folder.update(run.where, changes or {})
        with track_run(run.where):
            return engine.carry_out(run)
    with handle_signals(), run_folder.hold_while_running(run.where, changes):
        run_folder.update_recipe(run.where, tables or {})
        try:
            return engine.carry_out(run)
        except (KeyboardInterrupt, RunError) as error:
            error.add_note(run_folder.describe_stopped_run(run.where))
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
    *,
    device: str | None = None,
    threads: int | None = None,
) -> dict[str, Any]:
    """Resume a run from its last checkpoint; a finished run returns its result again.

    Args:
        data: the folder of data sets, if it has moved.
        size: the number of workers from now on; None for as many as before. The data are repartitioned.
        log: callback that receives a line of text for each event, such as a worker that leaves.
        hosts: the machines, separated by commas, on which a run of `--hosts` continues; see `hosts_to_resume`.
        device: where the model computes from now on; None for the same device as before.
        threads: the number of PyTorch's threads from now on; None for as many as before.

    Raises:
        RunError: if the folder holds no run, or another process still writes to it.
    """
    from quorate.runs.hosts_note import read_note

    check_options(device, threads)
    if (device or threads) and (engines.launcher_world_size() is not None or hosts_to_resume(where, hosts)):
        raise RecipeError(
            "a run on several machines continues with the device and the threads with which it began",
            "leave out --device and --threads",
        )
    if (where / "run.json").exists() and not run_folder.is_over(where):
        warn_if_untracked(where)
    if engines.launcher_world_size() is not None:
        from quorate.runs import process_worker

        return process_worker.resume_under_torchrun(where, progress, data, log)
    kept_by = hosts_to_resume(where, hosts)
    if kept_by:
        from quorate.runs.engines.hosts import Hosts

        if size is not None:
            raise RecipeError("a run on --hosts has one worker on each machine", "leave out --workers")
        return Hosts().with_options(hosts=kept_by).resume(where, data, progress, log)
    facts = run_folder.read(where)
    if run_folder.is_over(where):
        send_run(where)
        return run_folder.recorded_result(where)
    note = read_note(where)
    if note is not None:
        log(f"the run continues on this machine; {', '.join(note.hosts)} still keep its earlier state as `{note.name}`")
    chosen = engines.create_engine(facts["engine"])
    folder = data or _optional_path(facts["data"])
    if run_folder.has_old_rules(facts) and facts.get("batching") == "vectorised":
        why = "this run began with version 0.1 or 0.2, whose vectorised simulations round differently than today's"
        issue_warning(
            Expense(f"{why}: it continues, but the result may not be bit-identical to that version's"), stacklevel=2
        )
    hardware, tables = _configure_again(chosen, where, device, threads, log)
    if size is not None and size != facts["workers"]:
        chosen.resize(where, size, log)
    workers = int(run_folder.read(where)["workers"])
    recipe = run_folder.read_run_recipe(where)
    for table, values in tables.items():
        recipe = with_settings(recipe, table, **values)
    if recipe._has_own_program:
        log("only the state that your program has committed is restored; its other variables start anew")

    def load_again() -> PreparedTask:
        """Load the task again, and warn if its data have changed since the run began."""
        training = chosen.load(recipe, workers, folder)
        run_folder.warn_if_data_changed(where, training, log)
        return training

    run = OpenRun(where, recipe, workers, load_again, progress, log, show, finishing=FINISHING)
    return _carry_out(chosen, run, {"data": str(folder) if folder else None, **hardware}, tables)


def _configure_again(
    engine: Engine, where: Path, device: str | None, threads: int | None, log: Log
) -> tuple[dict[str, Any], Tables]:
    """Return the changes to `run.json` and `recipe.toml` for the device and the threads of a resumed run.

    Raises:
        RecipeError: if this machine lacks the device.
    """
    facts: Mapping[str, Any] = run_folder.read(where)
    recipe = run_folder.read_run_recipe(where)
    changed, hardware = engine._configure_resumed(recipe, where, device, threads, log)
    for name, value in hardware.items():
        before = facts.get(name)
        if before not in (None, value):
            log(f"`{name}` changes from {before} to {value}: the last bits may differ from an uninterrupted run's")
    tables = {}
    for name in _HARDWARE:
        old = getattr(recipe, name).model_dump()
        new = getattr(changed, name).model_dump()
        if new != old:
            tables[name] = {key: value for key, value in new.items() if value != old[key]}
    return hardware, tables


def hosts_to_resume(where: Path, hosts: str | None) -> str | None:
    """Return the machines on which a run is resumed: the given ones, or those that alone have its last checkpoints.

    Returns:
        Their names, separated by commas; None if the run continues on this machine, or is finished.
    """
    from quorate.runs.hosts_note import read_note

    if (where / "run.json").exists() and run_folder.is_over(where):
        return None
    if hosts:
        return hosts
    note = read_note(where)
    if note is None or note.copied:
        return None
    return ",".join(note.hosts)


def load_recipe(path: Path, seed: int | None, workers: int | None, cluster: Path | None = None) -> Recipe:
    """Read a recipe; seed, number of workers and cluster are replaced where they are given.

    Args:
        path: the path of a TOML file, or the name of a built-in recipe.
    """
    return apply_overrides(load(path), seed, workers, cluster)


def apply_overrides(recipe: Recipe, seed: int | None, workers: int | None, cluster: Path | None = None) -> Recipe:
    """Return a recipe with another seed, number of workers and cluster, where they are given."""
    if workers is not None and workers < 1:
        raise RunError(f"a run needs at least one worker, got {workers}", "--simulate 8")
    chosen = replace(recipe)
    if seed is not None:
        chosen = replace(chosen, seed=convert_value("--seed", Seed, seed))
    if workers is not None:
        chosen = chosen.with_workers(workers)
    workload_for_recipe(chosen, chosen.workers).require_device(chosen)
    if cluster is not None:
        from quorate.runs.recipe.cluster_file import load_cluster

        chosen = replace(chosen, cluster=load_cluster(cluster, chosen.workers))
    return chosen


def run(
    what: Described,
    train_data: AnyData | None = None,
    test_data: AnyData | None = None,
    *,
    loss: Callable[..., Tensor] | None = None,
    metrics: Mapping[str, Callable[..., float]] | None = None,
    simulate: int | None = None,
    workers: int | None = None,
    out: Path | str | None = None,
    data: Path | str | None = None,
    seed: int | None = None,
    cluster: Path | str | Mapping[str, Any] | Cluster | None = None,
    on_evaluation: Callable[[int, dict[str, float]], object] | None = None,
    track: Track = None,
    device: str | torch.device | None = None,
    threads: int | None = None,
    **tables: Any,
) -> Run:
    """Train a model, a task or a recipe, as `quorate run` does: simulated, or on real processes of this machine.

    Args:
        what: A module, of which a copy is trained from its present weights, or a function that builds one; a `Task`, or
            a function that returns one; or a recipe: the name of a ready one, a path, or a mapping. Without a recipe,
            the default is `synchronous_sgd` with Adam, for 300 steps with a batch of 32 per worker.
        train_data: The training data of a model: (x, y) with tensors, arrays or data frames, a data set, or a
            DataLoader, whose batch size is then that of each worker.
        test_data: The test data of a model, in the same forms; None holds out a fifth of the training data.
        loss: The loss of a model, (output, y) -> mean over the batch; None guesses it from outputs and targets.
        metrics: The metrics of a model by name, (output, y) -> float; None for the accuracy of a classifier.
        simulate: The number of simulated workers; None for the recipe's, or 8.
        workers: The number of real processes instead. Under torchrun, it must be the number that torchrun has started,
            and the run must come from a recipe.
        out: The run's folder; None for a new one below `runs/`.
        data: The folder of data sets, for tasks that read files.
        cluster: The simulated machines: a file, the name of a ready one, or the table [cluster] as a mapping.
        on_evaluation: A function that is called in this process after each evaluation, the last one included, with the
            steps done and their line of `metrics.jsonl`: `train_loss`, `test_loss`, the metrics, `bytes` and the
            times. An exception from it stops the run.
        track: Where metrics are sent: "mlflow", "wandb", a `quorate.Tracker`, or a list of them.
        device: Where the model computes: "cpu", "cuda", "cuda:N", "mps", or "auto" for a CUDA device if there is one;
            None for the recipe's, or the CPU.
        threads: The number of PyTorch's threads in each process, on which the last bits may depend; None for the
            recipe's, or 1.
        tables: Tables of the recipe, in place of its own: `optimizer={"name": "sgd", "lr": 0.1}`, `program="gossip"`;
            parts as objects: `algorithm=FedProx(mu=0.1)`, `optimizer=lambda params: SGD(params, lr=0.1)`; and the short
            forms `period=8`, `steps`, `epochs`, `rounds`, `batch` and `lr`.

    Returns:
        The finished run, whose `model` is the trained module; a notebook draws it.

    Raises:
        QuorateError: if the recipe, the data or the task has a mistake.

    Example:
        >>> x = torch.randn(200, 4)
        >>> y = (x[:, 0] > 0).long()
        >>> run = quorate.run(nn.Linear(4, 2), (x, y), simulate=2, steps=50, lr=0.1)
        >>> run.accuracy > 0.7
        True
    """
    from quorate.core.log import Problem
    from quorate.runs.recipe.given import build_recipe, load_task_once, pack_objects

    if simulate is not None and workers is not None:
        raise RecipeError("simulate and workers exclude each other", "give one of them")
    launched = None if workers is None else engines.launcher_world_size()
    if launched is not None and on_evaluation is not None:
        raise RecipeError("`on_evaluation` is not possible under torchrun", "leave it out, and read `run.metrics`")
    if launched not in (None, workers):
        raise RecipeError(
            f"`workers` is {workers}, but torchrun has set the number of processes to {launched}",
            f"workers={launched}; or start the script with `python`",
        )
    tables |= {"train_data": train_data, "test_data": test_data, "loss": loss, "metrics": metrics}
    tables, cluster_file, files = separate_tables_and_paths({**tables, "cluster": cluster, "data": data})
    show_once = cache(write_line)

    def log(text: str) -> None:
        """Issue a `Problem` as a warning; print other notes once, but of a run from a recipe only a `Notice`."""
        if isinstance(text, Problem):  # something that the user should change
            issue_warning(cast("WarningText", text), stacklevel=2)  # or an event, such as the failure of a client
        elif isinstance(text, Notice) or not isinstance(what, str | Path | Mapping):
            show_once(text)

    size = workers if workers is not None else simulate
    if size is not None and not isinstance(what, str | Path | Mapping):
        tables["workers"] = size  # some defaults and checks depend on it
    recipe = apply_overrides(build_recipe(what, tables, show_once), seed, size, cluster_file)
    if workers is not None:
        if train_data is None and isfunction(what):
            recipe = load_task_once(recipe, files)
        has_objects = pack_objects(recipe) is not None  # refuses before there is a folder
        if has_objects and launched not in (None, 1):
            raise RecipeError(
                "under torchrun, `quorate.run` can't pass a model, data or other objects to the other processes",
                "start the script with `python`, and it starts the workers itself; for several machines, give a recipe"
                " that names your task's file, or use `quorate.distributed`",
            )
    engine: str | Engine = "simulator" if workers is None else "processes"
    if launched is not None:
        from quorate.runs.engines.processes import Processes

        engine = Processes()
        engine.shares_result = True
    watch = partial(_watch, on_evaluation, workers is None)
    named = None if device is None else str(device)
    for hint in suggest_gpu(recipe, named, 'device="{}"'):
        show_once(hint)
    begin_run = partial(begin, log=log, watch=watch, device=named, threads=threads)
    with use_trackers(track):
        return Run(Path(begin_run(recipe, engine, recipe.workers, _optional_path(out), files)["run"]))


def separate_tables_and_paths(options: Mapping[str, Any]) -> tuple[dict[str, Any], Path | None, Path | None]:
    """Split keyword options into the recipe tables, the path of the cluster file, and the folder of data sets.

    Raises:
        RecipeError: if `data` is not a path.
    """
    tables = dict(options)
    cluster = tables.pop("cluster", None)
    data = tables.pop("data", None)
    if not isinstance(data, str | PathLike | None):
        raise RecipeError(
            f"`data` must be the folder of a recipe's data sets, but is a `{type(data).__name__}`",
            "give the data of a model as train_data=...",
        )
    if isinstance(cluster, str | PathLike | None):
        return tables, _optional_path(cluster), _optional_path(data)
    return tables | {"cluster": cluster}, None, _optional_path(data)


@contextmanager
def _watch(callback: Callable[[int, dict[str, float]], object] | None, simulated: bool, run: OpenRun) -> Iterator[None]:
    """Display the progress of a run, and pass its evaluations to the user's callback."""
    from quorate.runs.evaluations import EvaluationFollower

    last = run.recipe.steps or run.recipe.tables["program"].get("rounds")
    task = run.training.task
    stops_early = getattr(task, "early_stopping", run.recipe.early_stopping) != EarlyStoppingSettings()
    stops_early |= run.recipe.plan(run.recipe.workers).has_clock
    with progress_bar(last, label=run.recipe.name) as progress:
        metrics = getattr(task, "metrics", ())
        follower = EvaluationFollower(run.where, callback, metrics, lambda step: stops_early or step == last, progress)
        if simulated:
            run.progress = follower.update
        else:
            run.poll = follower.poll
        yield
        follower.finish()


def _optional_path(given: PathLike[str] | str | None) -> Path | None:
    return None if given is None else Path(given)
