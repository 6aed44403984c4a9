"""The `quorate federation ...` commands that run a server or a client, and that query or stop a server."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from quorate.cli import loops
from quorate.cli.declarations import Command
from quorate.cli.devices import TrainingDevice, TrainingThreads
from quorate.cli.federation_attendance import approve, attend, log, report
from quorate.cli.federation_audits import audit, key
from quorate.cli.federation_identity import (
    init,
    invite,
    list_clients,
    renew,
    request,
    require_installed,
    revoke,
    show,
    write_output,
)
from quorate.cli.federation_prediction import predict, relay
from quorate.cli.federation_queue import (
    MetricsAddress,
    PageAddress,
    cancel,
    check_allowed_hosts,
    queue,
    repeat,
    start,
    submit,
)
from quorate.cli.options import (
    INTERRUPTED,
    AllowHost,
    Json,
    Proxy,
    RecipeFile,
    Seed,
    Track,
    _Details,
    err_console,
    is_interactive,
    out_console,
    print_result,
)
from quorate.core.devices import describe_unused_gpu
from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.extras import require
from quorate.core.files import to_json
from quorate.core.log import format_log_line

if TYPE_CHECKING:
    from quorate.engines.grpc.control_plane import Status  # needs gRPC
    from quorate.network.identity.credentials import ServerIdentity

app = typer.Typer(no_args_is_help=True)
_CLIENTS, _TRAIN, _PREDICT = "Invite clients", "Train", "Predict privately"  # groups of commands
_QUEUE, _ATTEND, _AUDIT = "Queue training runs", "Stay connected as a client", "Audit masked updates"


@Command("Train with others", 1, "train with organisations whose data stays where it is", resumable=True)
@app.callback()
def federation() -> None:
    """Federated learning over a network. Data stays with the clients, and only clients open connections."""


for _command in (init, request, invite, show, renew, revoke):
    app.command(rich_help_panel=_CLIENTS)(_command)
app.command("list", rich_help_panel=_CLIENTS)(list_clients)

Bundle = Annotated[
    Path | None,
    typer.Option("--operator", help="The operator's bundle, `operator.json` in the federation's folder."),
]
Run = Annotated[Path | None, typer.Argument(help="The run's folder, on the server's machine.", show_default=False)]
ControlAddress = Annotated[
    str | None, typer.Option("--control", metavar="HOST:PORT", help="The server's control port, for operators.")
]


@app.command(rich_help_panel=_TRAIN)
def serve(
    recipe: Annotated[
        Path | None,
        typer.Argument(help="A recipe or a queue folder; none if the clients run their own loops.", show_default=False),
    ] = None,
    identity: Annotated[
        Path, typer.Option(help="The federation's folder, created by `quorate federation init`.", show_default=False)
    ] = ...,  # type: ignore[assignment]  # typer's mark of a required option
    out: Annotated[
        Path | None,
        typer.Option(
            help="Run folder; if it already contains a run, that run is resumed. Default: a new folder in runs/."
        ),
    ] = None,
    address: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Address to listen on for clients. Default: all network interfaces."),
    ] = None,
    control: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Address to listen on for operators. Default: this machine only."),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(envvar="QUORATE_DATA", help="Folder of data sets; the server evaluates on the test data."),
    ] = None,
    page: PageAddress = None,
    metrics: MetricsAddress = None,
    seed: Seed = None,
    as_json: Json = False,
    allow_host: AllowHost = None,
    track: Track = None,
    details: _Details = False,
    steps: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Without a recipe: continue the run in --out until it has done the work of this many steps.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Run a federation's server, which trains with its clients according to the recipe and relays their messages.

    Given a queue folder instead of a recipe, the server runs all recipes that are put there, one after another.
    Given neither, it serves scripts that call `quorate.distributed(..., federation=BUNDLE)`.
    """
    require_installed()
    from quorate.network.identity.credentials import ServerIdentity
    from quorate.runs import run as runs
    from quorate.runs import run_folder
    from quorate.runs.federation import roles
    from quorate.runs.federation.operators import Ports
    from quorate.runs.workload import show_progress

    hosts = check_allowed_hosts(allow_host, page, metrics)
    if recipe is not None and steps is not None:
        raise RecipeError("--steps is for workers that run their own loops", "set the length in the recipe")
    if recipe is not None and recipe.is_dir():
        from quorate.sites.queue.serve import serve as serve_queue

        if out is not None or seed is not None or as_json:
            raise RecipeError(
                "--out, --seed and --json are for a single training run, not for a queue", "leave them out"
            )
        try:
            own = ServerIdentity.load(identity)
            with ExitStack() as served:
                if page is not None:
                    served.enter_context(_serve_page(page, recipe, own, hosts))
                if metrics is not None:
                    served.enter_context(_serve_metrics(metrics, recipe, hosts))
                serve_queue(recipe, own, data, Ports(address, control), _log)
        except KeyboardInterrupt:
            _log("run the same command again to continue the queue")
            raise
    if recipe is None:
        if seed is not None:
            raise RecipeError("--seed needs a recipe", "set it in the workers' scripts")
        where = out or run_folder.unused_folder_path("loops")
        _serve_loops(identity, where, address, control, as_json, steps, page, metrics, hosts, is_named=out is not None)
        return
    if page is not None or metrics is not None:
        raise RecipeError(
            "--page and --metrics are for a queue or for own loops, but this is the run of a single recipe",
            "give a queue folder instead of a recipe",
        )
    chosen = runs.load_recipe(recipe, seed, None)
    own, where = ServerIdentity.load(identity), out or run_folder.unused_folder_path(chosen.name)
    with stoppable(), show_progress(chosen, is_interactive(), _log) as progress:
        result = roles.serve(chosen, own, where, data, Ports(address, control), progress, _log)
        print_result(result, run_folder.read(where), as_json, details=details)


def _serve_loops(
    identity: Path,
    where: Path,
    address: str | None,
    control: str | None,
    as_json: bool,
    steps: int | None = None,
    page: str | None = None,
    metrics: str | None = None,
    hosts: Sequence[str] = (),
    is_named: bool = True,
) -> None:
    """Serve workers that run their own loops, and print the result."""
    require_installed()
    from quorate.loops.federation import early_end
    from quorate.loops.federation.server import server
    from quorate.network.identity.credentials import ServerIdentity
    from quorate.runs.federation.operators import Ports

    show = partial(loops.show_run, where, page, metrics, hosts, _log)
    with stoppable():
        ports = Ports(address, control)
        result = server.serve(ServerIdentity.load(identity), where, ports, _log, steps, show, is_named)
        if as_json:
            print(to_json(result))
        else:
            write_output(server.describe_end(where, result["steps"]))
    if "early_end" in result:
        raise typer.Exit(early_end.EXIT_STATUS)


def _serve_metrics(address: str, queue: Path, hosts: Sequence[str]) -> AbstractContextManager[str]:
    """Return a context manager that serves the queue's Prometheus metrics at `address`."""
    require("metrics", "prometheus_client")
    from quorate.sites import monitoring
    from quorate.sites.queue.entries import Queue

    return monitoring.serve_monitoring(address, monitoring.watch_queue(Queue(queue)), _log, hosts)


def _serve_page(
    address: str, queue: Path, identity: ServerIdentity, hosts: Sequence[str]
) -> AbstractContextManager[str]:
    """Return a context manager that serves the operator's live web page at `address`."""
    from quorate.sites.pages import operator_page, server
    from quorate.sites.queue.entries import Queue

    return server.serve_page(address, operator_page.page(Queue(queue), identity), _log, hosts)


@app.command(rich_help_panel=_TRAIN)
def join(
    bundle: Annotated[
        Path, typer.Argument(help="The client's bundle, created by `quorate federation invite`.", show_default=False)
    ],
    recipe: RecipeFile,
    data: Annotated[Path | None, typer.Option(envvar="QUORATE_DATA", help="Folder of this client's data.")] = None,
    part: Annotated[
        str | None,
        typer.Option(
            metavar="I/N",
            help=(
                "For testing: split the data into N parts with the recipe's partition, and train on part I. Default:"
                " all data."
            ),
        ),
    ] = None,
    home: Annotated[
        Path | None,
        typer.Option(
            help="Folder for this client's state between rounds. Default: a folder next to the bundle.",
            show_default=False,
        ),
    ] = None,
    give_up: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS",
            min=0,
            help="Exit after this many seconds without contact with the server. Default: never.",
        ),
    ] = None,
    proxy: Proxy = None,
    seed: Seed = None,
    device: TrainingDevice = None,
    threads: TrainingThreads = None,
) -> None:
    """Run a client of a federation until the run is finished; its data stays on this machine."""
    require_installed()
    from quorate.network.proxy import use_proxy
    from quorate.runs import run as runs
    from quorate.runs.federation import roles
    from quorate.runs.federation.client import parse_part

    use_proxy(proxy)
    chosen = runs.load_recipe(recipe, seed, None)
    for hint in describe_unused_gpu() if device is None else ():
        _log(hint)
    try:
        measures = roles.join(
            bundle, chosen, data, parse_part(part), home, give_up, _log, device=device, threads=threads
        )
    except KeyboardInterrupt:
        federated = chosen.plan(chosen.workers).federated
        _log("disconnected; the same command reconnects" if federated else "this client has left the run")
        raise typer.Exit(INTERRUPTED) from None
    accuracy = measures.get("accuracy")
    write_output("the run is finished" + ("" if accuracy is None else f": test accuracy {accuracy:.4f}"))


@app.command(rich_help_panel=_TRAIN)
def status(
    run: Run = None,
    control: ControlAddress = None,
    operator: Bundle = None,
    watch: Annotated[bool, typer.Option("--watch", help="Update the tables until the run ends.")] = False,
    as_json: Json = False,
) -> None:
    """Show the progress of a run and the state of its clients."""
    require_installed()
    from quorate.engines.grpc import control_plane
    from quorate.loops.federation.server.recorded import read_killed_status, read_last_status
    from quorate.runs.federation import live_table

    if watch and as_json:
        raise RecipeError("--watch and --json exclude each other", "give one of them")
    identity, address = _load_operator(run, control, operator)
    was_killed = False

    def query() -> Status:
        """Return the recorded status if the run has ended, or else ask the server."""
        nonlocal was_killed
        recorded = None if run is None else read_last_status(run)
        try:
            return recorded or control_plane.status(identity, address)
        except RunError:
            recorded = None if run is None else read_killed_status(run)
            if recorded is None:
                raise
            was_killed = True
            return recorded

    if watch:
        live_table.watch(query, out_console)
    elif as_json:
        print(control_plane.to_json(query()).decode())
    else:
        out_console.print(live_table.status_tables(query()))
    if was_killed:  # scripts restart a server whose status fails
        raise typer.Exit(1)


@app.command(rich_help_panel=_TRAIN)
def stop(run: Run = None, control: ControlAddress = None, operator: Bundle = None) -> None:
    """Stop a server; `quorate resume RUN` continues its run."""
    require_installed()
    from quorate.engines.grpc import control_plane
    from quorate.loops.federation.server.recorded import read_last_status

    identity, address = _load_operator(run, control, operator)
    if run is not None and read_last_status(run) is not None:
        write_output("the server has ended already")
        return
    control_plane.stop(identity, address)
    write_output("the server is stopping; `quorate resume RUN` on its machine continues the run")


app.command(rich_help_panel=_TRAIN)(loops.rewind)


def _load_operator(run: Path | None, control: str | None, operator: Path | None) -> tuple[Any, str | None]:
    """Return the operator's identity and the control address, which is None to use the addresses in the bundle."""
    from quorate.network.addresses import format_address, parse_address
    from quorate.network.identity.credentials import ClientIdentity
    from quorate.runs.federation.operators import control_address

    if (run is None) == (operator is None):
        raise RecipeError(
            "give either the run folder or, on another machine, the operator's bundle",
            "quorate federation status --operator operator.json --control HOST:PORT",
        )
    if run is not None:
        address, folder = control_address(run)
        operator, control = folder / "operator.json", control or address
    assert operator is not None
    identity = ClientIdentity.load(operator, "operator")
    return identity, None if control is None else format_address(*parse_address(control, 9093))


_LASTING: dict[str, Sequence[Callable[..., None]]] = {
    _QUEUE: (submit, queue, start, cancel, repeat),
    _ATTEND: (attend, approve, log, report),
}
for _panel, _functions in _LASTING.items():
    for _function in _functions:
        app.command(rich_help_panel=_panel)(_function)
app.command(rich_help_panel=_AUDIT)(key)
app.command("auditor", rich_help_panel=_AUDIT)(audit)
app.command(rich_help_panel=_PREDICT)(relay)
app.command(rich_help_panel=_PREDICT)(predict)


@app.command(hidden=True)
def member(where: Path, number: int, private: Path, show: Annotated[bool, typer.Option("--show")] = False) -> None:
    """Run one client or the server of a local federated run; started by `quorate run --workers`."""
    from quorate.engines.processes.launcher import die_with_parent, report_error
    from quorate.runs import run_folder
    from quorate.runs.federation import local
    from quorate.runs.workload import show_progress

    die_with_parent()
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    try:
        with show_progress(run_folder.read_run_recipe(where), show) as progress:
            local.run_local_process(where, number, private, progress)
    except QuorateError as error:
        report_error(number, error)
        raise typer.Exit(1) from error
    except KeyboardInterrupt:
        raise typer.Exit(INTERRUPTED) from None


@contextmanager
def stoppable() -> Iterator[None]:
    """Catch an operator's stop of the server, and print how to continue the run instead of failing."""
    from quorate.core.errors import Stopped

    try:
        yield
    except Stopped as stopped:
        write_output(f"{stopped.problem}; `{stopped.hint}` continues the run")


def _log(text: str) -> None:
    """Print a formatted log line to standard error."""
    err_console.print(format_log_line(text), markup=False, soft_wrap=True)
