"""The commands that start, resume and carry out runs of recipes: run, resume, worker."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Annotated

import typer

from quorate.cli import loops
from quorate.cli.declarations import Command
from quorate.cli.devices import TrainingDevice, TrainingThreads
from quorate.cli.federation_queue import MetricsAddress, PageAddress, check_allowed_hosts
from quorate.cli.options import (
    AllowHost,
    Data,
    Json,
    Machines,
    RecipeFile,
    RunFolder,
    Seed,
    Track,
    _Details,
    err_console,
    is_interactive,
    out_console,
    print_result,
    progress_bar,
)
from quorate.core.errors import QuorateError, RecipeError, Stopped
from quorate.core.log import print_event
from quorate.core.single_run import single_run
from quorate.core.warning_kinds import SpeedLimit


def _with_resume_hint[**Given](command: Callable[Given, None]) -> Callable[Given, None]:
    """Decorate a command to print how to resume a stopped run; typer does not propagate the Ctrl-C exception."""

    @wraps(command)
    def wrapper(*given: Given.args, **options: Given.kwargs) -> None:
        """Run the command, and print how to resume the run if an operator or Ctrl-C stops it."""
        try:
            command(*given, **options)
        except Stopped as stopped:  # by an operator
            out_console.print(f"{stopped.problem}; `{stopped.hint}` continues the run", markup=False)
        except KeyboardInterrupt as error:
            for note in getattr(error, "__notes__", []):
                err_console.print(note, markup=False)
            raise

    return wrapper


def log(text: str) -> None:
    """Print an event of a run, such as a worker that leaves."""
    print_event(text)


@Command("Try and run", 1, "run a recipe: simulated, on local processes, or under torchrun", resumable=True)
@_with_resume_hint
@single_run()
def run(
    recipe: RecipeFile,
    simulate: Annotated[
        int | None, typer.Option(metavar="N", help="Simulate N workers; default: the recipe's number.")
    ] = None,
    workers: Annotated[int | None, typer.Option(metavar="N", help="Start N real processes on this machine.")] = None,
    cluster: Machines = None,
    elastic: Annotated[
        bool, typer.Option("--elastic", help="Let workers join and leave during the run; needs --workers.")
    ] = False,
    minimum: Annotated[
        int | None,
        typer.Option(metavar="M", help="Minimum number of workers in an elastic run; default: more than half."),
    ] = None,
    respawn: Annotated[bool, typer.Option("--respawn", help="Replace a worker that fails.")] = False,
    host: Annotated[
        str | None,
        typer.Option(help="Address at which workers on other machines reach this machine.", show_default="127.0.0.1"),
    ] = None,
    hosts: Annotated[
        str | None,
        typer.Option(metavar="A,B,...", help="Run one worker on each of these machines, over ssh.", show_default=False),
    ] = None,
    engine: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="simulator, processes, elastic, hosts or federation; default: what the other options imply.",
            show_default=False,
        ),
    ] = None,
    out: Annotated[Path | None, typer.Option(help="Folder for the run; default: a new folder in runs/.")] = None,
    data: Data = None,
    seed: Seed = None,
    as_json: Json = False,
    track: Track = None,
    device: TrainingDevice = None,
    threads: TrainingThreads = None,
    continues: Annotated[
        bool,
        typer.Option("--resume", help="Continue the run in --out if there is one, so a scheduler can repeat this."),
    ] = False,
    details: _Details = False,
) -> None:
    """Run a recipe in the simulator, on processes of this machine, or on a cluster when started by torchrun."""
    from quorate.core.torchrun import _describe_unconnected_launch
    from quorate.runs import engines, run_folder
    from quorate.runs import run as runs
    from quorate.runs.devices import suggest_gpu
    from quorate.runs.recipe.recipe import load
    from quorate.runs.resuming.repeated_command import has_begun
    from quorate.runs.workload import show_progress, workload_for_recipe

    problem = _describe_unconnected_launch()
    if problem is not None:  # no error, since each process may have been given a run of its own
        hint = "for one run on all of them, start `torchrun ... -m quorate run` on each machine"
        text = SpeedLimit(f"{problem}\nhint: {hint}")
        log(f"warning: {text}")
    launched = engines.launcher_world_size()
    if simulate is not None and workers is not None:
        raise RecipeError("--simulate and --workers exclude each other", "give one of them")
    if launched is not None and (simulate is not None or workers is not None):
        raise RecipeError(
            "under torchrun, the number of workers is set by torchrun", "leave out --simulate and --workers"
        )
    if elastic and workers is None:
        raise RecipeError("an elastic run needs real processes", "--workers 4 --elastic")
    if engine not in (None, "elastic") and elastic:
        raise RecipeError(f"--engine {engine} and --elastic exclude each other", "give one of them")
    if hosts is not None:
        if workers is not None or simulate is not None or launched is not None or engine not in (None, "hosts"):
            raise RecipeError(
                "--hosts starts one worker on each machine", "leave out --workers, --simulate and --engine"
            )
        engine = "hosts"
        workers = len(hosts.split(","))
    if engine is None:
        engine = _name_default_engine(elastic, is_real=workers is not None or launched is not None)
    size = simulate if workers is None else workers
    loaded = load(recipe)
    workload_for_recipe(loaded, loaded.workers).engine(loaded, engine)
    chosen = runs.apply_overrides(loaded, seed, launched or size, cluster)
    asked = engines.create_engine(engine).with_options(minimum=minimum, respawn=respawn or None, host=host, hosts=hosts)
    if continues:
        if out is None:
            raise RecipeError("--resume needs the run's folder", "--out run")
        if has_begun(chosen, out):
            if launched is not None or hosts is not None:  # these keep their devices, and count their workers
                size = device = threads = None
            _resume(out, data, size, as_json, hosts, track, device, threads, details)
            return
    workload = workload_for_recipe(chosen, chosen.workers)
    for line in workload._describe_start(chosen, is_simulated=asked.simulated):
        log(line)
    if hosts is None and asked.on_gpus:
        for hint in suggest_gpu(chosen, device):
            log(hint)
    with show_progress(chosen, is_interactive() and asked.shows_progress) as progress:
        result = runs.begin(
            chosen,
            asked,
            chosen.workers,
            out,
            data,
            progress,
            log,
            show=is_interactive(),
            device=device,
            threads=threads,
        )
    if result:  # on a cluster, only the first process has a result
        print_result(result, run_folder.read(Path(result["run"])), as_json, details=details)


def _name_default_engine(elastic: bool, *, is_real: bool) -> str:
    """Return the engine that the options imply if `--engine` is not given."""
    if elastic:
        return "elastic"
    if is_real:
        return "processes"
    return "simulator"


@Command(quiet=True)
@single_run()
def worker(
    where: Path, rank: int, size: int, store: Path, show: Annotated[bool, typer.Option("--show")] = False
) -> None:
    """Run one rank of a run; started by `quorate run --workers`."""
    from quorate.engines.processes.launcher import die_with_parent, report_error
    from quorate.runs import process_worker as workers
    from quorate.runs import run_folder

    die_with_parent()
    try:
        with progress_bar(run_folder.read_run_recipe(where).steps, show) as progress:
            workers.run_local_rank(where, rank, size, store, progress if rank == 0 else None)
    except QuorateError as error:
        report_error(rank, error)
        raise typer.Exit(1) from error
    except KeyboardInterrupt:
        raise typer.Exit(130) from None


@Command(quiet=True)
@single_run()
def hosted(where: Path, data: Data = None) -> None:
    """Run one rank of a run until standard input closes; started by `quorate run --hosts`."""
    asked = json.loads(sys.stdin.readline())

    def stop_at_end_of_input() -> None:
        """Block until standard input closes, then send SIGTERM to this process."""
        while os.read(0, 1024):
            pass
        os.kill(os.getpid(), signal.SIGTERM)

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    threading.Thread(target=stop_at_end_of_input, daemon=True).start()
    from quorate.runs import run as runs
    from quorate.runs.engines.processes import Processes
    from quorate.runs.recipe.recipe import parse

    if asked["recipe"] is None:
        runs.resume(where, data, log=log)
        return
    engine = Processes()
    size = int(os.environ["WORLD_SIZE"])
    engine.own_folder = where
    recipe = runs.apply_overrides(parse(asked["recipe"], asked["name"], Path(asked["folder"])), None, size)
    runs.begin(recipe, engine, size, where, data, log=log)


@Command("Try and run", 3, "resume a stopped run from its last checkpoint", resumable=True)
@_with_resume_hint
@single_run()
def resume(
    run: RunFolder,
    data: Data = None,
    workers: Annotated[
        int | None, typer.Option(metavar="N", help="Number of workers to continue with; default: unchanged.")
    ] = None,
    as_json: Json = False,
    hosts: Annotated[
        str | None,
        typer.Option(
            metavar="A,B,...", help="Resume a run that was started with --hosts on these machines.", show_default=False
        ),
    ] = None,
    track: Track = None,
    device: TrainingDevice = None,
    threads: TrainingThreads = None,
    details: _Details = False,
    page: PageAddress = None,
    metrics: MetricsAddress = None,
    allow_host: AllowHost = None,
) -> None:
    """Resume a stopped run from its last checkpoint. The result is the same as without the interruption."""
    if (page or metrics or allow_host) and not loops.is_run_of_loops(run):
        raise RecipeError(
            f"--page, --metrics and --allow-host are for the server of own loops, but `{run}` is not the run of one",
            "leave them out",
        )
    _resume(run, data, workers, as_json, hosts, track, device, threads, details, page, metrics, allow_host)


def _resume(
    run: Path,
    data: Path | None,
    workers: int | None,
    as_json: bool,
    hosts: str | None,
    track: Track,
    device: str | None,
    threads: int | None,
    details: bool,
    page: PageAddress = None,
    metrics: MetricsAddress = None,
    allow_host: AllowHost = None,
) -> None:
    from quorate.runs import engines, run_folder
    from quorate.runs import run as runs
    from quorate.runs.workload import show_progress

    if engines.launcher_world_size() is not None:
        if workers is not None or hosts is not None:
            option = "--workers" if hosts is None else "--hosts"
            raise RecipeError("under torchrun, the number of workers is set by torchrun", f"leave out {option}")
        result = runs.resume(run, data, log=log, device=device, threads=threads)
        if result:
            print_result(result, run_folder.read(run), as_json, details=details)
        return
    if runs.hosts_to_resume(run, hosts):
        result = runs.resume(run, data, size=workers, log=log, hosts=hosts, device=device, threads=threads)
        print_result(result, run_folder.read(run), as_json, details=details)
        return
    facts = run_folder.read(run)
    if facts["recipe"] is None and "ports" in facts:
        from quorate.cli.federation import _serve_loops

        if workers or device or threads:
            raise RecipeError(
                "this run's workers have their own scripts", "leave out --workers, --device and --threads"
            )
        shown = facts.get("shown", {})
        page = page or shown.get("page")
        metrics = metrics or shown.get("metrics")
        allowed = check_allowed_hosts(allow_host or shown.get("hosts"), page, metrics)
        identity = Path(facts["identity"])
        _serve_loops(identity, run, as_json=as_json, page=page, metrics=metrics, hosts=allowed, **facts["ports"])
        return
    engine = engines.create_engine(facts["engine"])
    if run_folder.is_over(run):
        result = runs.resume(run)  # sends any missing records to the trackers
        out_console.print(f"`{run}` is finished already", markup=False)
        if facts.get("workload") != "regression":
            out_console.print(
                f'to train its model further, set `weights = "{run}"` in [task] of another recipe', markup=False
            )
        print_result(result, facts, as_json, again=True, details=details)
        engine.notify_finished(run)
        return
    chosen = run_folder.read_run_recipe(run)
    show = is_interactive() and engine.shows_progress and not facts.get("here")
    with show_progress(chosen, show) as progress:
        result = runs.resume(
            run, data, progress, show=is_interactive(), size=workers, log=log, device=device, threads=threads
        )
    if result:
        print_result(result, run_folder.read(run), as_json, details=details)
