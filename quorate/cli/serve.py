"""The command `quorate serve`: predictions of a run's model for other programs, on one machine or on several tiers."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.devices import Device, Threads, set_up_device
from quorate.cli.federation_identity import require_installed
from quorate.cli.options import Accept, AllowHost, Data, RunFolder, err_console, is_interactive, out_console
from quorate.cli.precision import Precision, PrecisionOption
from quorate.core.errors import RecipeError
from quorate.core.terminal import escape_line

if TYPE_CHECKING:
    from quorate.serving.endpoint.access import Access
    from quorate.serving.endpoint.roles import Running

_HTTP = "127.0.0.1:8000"


class Role(StrEnum):
    """A machine's role in serving a split model: a tier, or for a language model the leader or a worker."""

    DEVICE = "device"
    EDGE = "edge"
    CLOUD = "cloud"
    LEADER = "leader"
    WORKER = "worker"


@Command("Use the model", 2, "serve the model over HTTP, on one or several machines")
def serve(
    run: RunFolder,
    role: Annotated[
        Role | None,
        typer.Option(
            "--as",
            help=(
                "This machine's role in a split model; for a language model, leader or worker. Default: serve the whole"
                " model."
            ),
        ),
    ] = None,
    http: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help=f"Address of the HTTP endpoint, without TLS. Default: {_HTTP}; none for edge, cloud and worker.",
            show_default=False,
        ),
    ] = None,
    identity: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER", help="For edge, cloud and leader: the folder created by `quorate federation init`."
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help=(
                "For edge, cloud and leader: address to listen on for other machines. Default: the federation's port,"
                " on all network interfaces."
            ),
            show_default=False,
        ),
    ] = None,
    invitation: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="For device, edge and worker: the invitation bundle from the next tier or the leader.",
        ),
    ] = None,
    cut: Annotated[
        str | None,
        typer.Option(
            metavar="UNIT",
            help="The first unit of the model that the next tier computes. Default: from placement.json.",
        ),
    ] = None,
    codec: Annotated[
        str | None,
        typer.Option(help="Codec for the activations, such as int8. Default: from placement.json, or none."),
    ] = None,
    timeout: Annotated[
        float,
        typer.Option(
            min=0.001, help="Seconds to wait for a machine's answer before another machine computes it instead."
        ),
    ] = 1.0,
    fastest: Annotated[
        bool,
        typer.Option(
            "--fastest", help="Use the next tier only while that is faster than computing everything on this tier."
        ),
    ] = False,
    batch: Annotated[
        int, typer.Option(min=1, help="Maximum number of samples per batch; 1 computes each request separately.")
    ] = 32,
    wait: Annotated[
        float, typer.Option(min=0, max=10, help="Seconds that a request waits for more requests to fill a batch.")
    ] = 0.002,
    queue: Annotated[
        int, typer.Option(min=1, help="Maximum number of waiting requests; further requests are rejected as busy.")
    ] = 256,
    client: Annotated[
        int | None,
        typer.Option(
            "--client", metavar="I", help="Serve the personal model of client I, in personalised federated learning."
        ),
    ] = None,
    data: Data = None,
    allow_host: AllowHost = None,
    allow_origin: Annotated[
        list[str] | None,
        typer.Option(
            metavar="URL",
            help=(
                "Origin of a web page that may send requests (CORS), such as http://localhost:3000; `*` allows all. May"
                " be repeated."
            ),
            show_default=False,
        ),
    ] = None,
    api_key_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help=(
                "File with the API key that HTTP requests must present. Default: the variable QUORATE_API_KEY, or no"
                " key."
            ),
            show_default=False,
        ),
    ] = None,
    no_api_key: Annotated[
        bool,
        typer.Option("--no-api-key", help="Allow an --http address beyond this machine without an API key."),
    ] = False,
    device: Device = None,
    threads: Threads = None,
    precision: PrecisionOption = Precision.FLOAT32,
    accept: Accept = None,
) -> None:
    """Serve a run's model over HTTP until Ctrl-C: POST /predict, GET /health, GET /metrics.

    A language model is served with OpenAI's API instead: POST /v1/completions and /v1/chat/completions, GET /v1/models.
    """
    from quorate.network.allowed_hosts import parse_names
    from quorate.serving.endpoint.access import Access, read_key, require_loopback
    from quorate.serving.endpoint.roles import NextSettings
    from quorate.serving.start import Asked, running
    from quorate.serving.tiers.batching import BatchSettings

    listens, dials = role in (Role.EDGE, Role.CLOUD, Role.LEADER), role in (Role.DEVICE, Role.EDGE, Role.WORKER)
    _check_role_options(role, {"identity": identity, "listen": listen}, listens, "identity")
    _check_role_options(role, {"invitation": invitation}, dials, "invitation")
    _check_role_options(
        role, {"cut": cut, "codec": codec, "fastest": fastest or None}, role in (Role.DEVICE, Role.EDGE)
    )
    if client is not None and role is not None:
        raise RecipeError("a personal model is served as a whole", "leave out --as, or --client")
    if role is not None:
        require_installed()
    address = http or (_HTTP if role in (None, Role.DEVICE, Role.LEADER) else None)
    of_http = {"allow-host": parse_names(allow_host or ()), "allow-origin": allow_origin, "api-key-file": api_key_file}
    if address is None and (named := [name for name, value in of_http.items() if value]):
        raise RecipeError(f"--{named[0]} is for the HTTP endpoint, and this role has none", f"--http {_HTTP}")
    access = Access(None if address is None else read_key(api_key_file), allow_origin or ())
    if address is not None and not (access.needs_key or no_api_key):
        require_loopback(address)
    if "*" in access.origins and not access.needs_key:
        _log("every web page that a browser opens can use the model: --allow-origin is `*`, and there is no API key")
    has_tiers = role in (Role.DEVICE, Role.EDGE, Role.CLOUD)  # which compute on the CPU only
    following = None if invitation is None else NextSettings(invitation, cut, codec, timeout, fastest)
    asked = Asked(
        run,
        BatchSettings(batch, wait, queue),
        data=data,
        role=None if role is None else role.value,
        client=client,
        identity=identity,
        listen=listen,
        following=following,
        invitation=invitation,
        timeout=timeout,
        log=_log,
        device=set_up_device("cpu" if has_tiers and device in (None, "auto") else device, threads),
        precision=precision.value,
    )
    with _stop_on_ctrl_c(), ExitStack() as stack:
        served = stack.enter_context(running(asked))
        _start_http_endpoint(stack, served, address, allow_host or (), access)
        if is_interactive():
            from quorate.cli import serving_table

            stack.enter_context(serving_table.live(served, err_console))
        (served.wait or _wait_for_signal)()


def _wait_for_signal() -> None:
    """Block forever, in short waits: a signal that another thread receives does not wake the main thread."""
    never = threading.Event()
    while not never.wait(0.2):
        pass


def _check_role_options(role: Role | None, given: Mapping[str, object], fits: bool, needed: str | None = None) -> None:
    """Raise `RecipeError` if options are given that don't fit the role, or if the `needed` option is missing."""
    named = [name for name, value in given.items() if value is not None]
    if named and not fits:
        raise RecipeError(
            f"--{named[0]} is not for {'the whole model' if role is None else f'--as {role.value}'}",
            f"--as {'cloud' if needed == 'identity' else 'device'}",
        )
    if fits and needed is not None and given[needed] is None:
        assert role is not None
        made = "--identity FOLDER, made by `quorate federation init FOLDER`"
        invited = "--invitation FILE, made on the next tier, or the leader, by `quorate federation invite FOLDER NAME`"
        raise RecipeError(f"--as {role.value} needs --{needed}", made if needed == "identity" else invited)


def _start_http_endpoint(
    stack: ExitStack, running: Running, http: str | None, allowed_hosts: Sequence[str], access: Access
) -> None:
    """Start the HTTP endpoint, if there is one, and print the addresses on which this tier listens."""
    if running.address is not None:
        out_console.print(f"{running.role}: listening for other machines at {running.address}", markup=False)
    if http is not None:
        from quorate.network.http_app import list_routes
        from quorate.serving.endpoint import http_endpoint

        endpoint = http_endpoint.Endpoint(running.service, running.health, running.metrics)
        api = running.api or http_endpoint.prediction_api(running.service)
        url = stack.enter_context(http_endpoint.listening(http, endpoint, api, allowed_hosts, access))
        routes = ", ".join(filter(None, [list_routes(api.routes), "GET /health, GET /metrics"]))
        out_console.print(f"{running.role}: {url}  ({routes})", markup=False)
        if access.needs_key:
            _log("requests need the API key")


@contextmanager
def _stop_on_ctrl_c() -> Iterator[None]:
    """Treat Ctrl-C as a normal shutdown of the server instead of an error."""
    try:
        yield
    except KeyboardInterrupt:
        err_console.print("stopped", markup=False)


def _log(text: str) -> None:
    """Print an escaped log line to standard error."""
    err_console.print(escape_line(text))
