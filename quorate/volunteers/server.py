"""The server of a run with volunteers: a federation's server, and a port at which strangers enrol.

The federation's identities are in the run's folder, which nobody else may read.
"""

from __future__ import annotations

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from quorate.core import units
from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.log import Problem
from quorate.core.settings import ComparisonSettings
from quorate.engines.grpc.server import FederationServer
from quorate.network.addresses import parse_address
from quorate.network.identity import client_registry, provisioning
from quorate.network.identity.client_registry import Registry
from quorate.network.identity.credentials import ServerIdentity
from quorate.runs import run_folder
from quorate.runs.federation import server as federation
from quorate.runs.federation.handshake import Log, log_to_stderr, require_federated
from quorate.runs.federation.operators import Ports
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.untrusted_recipe import require_harmless
from quorate.runs.recorder import Progress
from quorate.runs.validation import refuse_study
from quorate.tasks.readers import recorded_files
from quorate.volunteers import https_server, shared_files
from quorate.volunteers.address import JoinAddress, authority_code
from quorate.volunteers.endpoint import EnrolmentEndpoint, SharedData
from quorate.volunteers.places import HOLD

_LOCAL = "127.0.0.1"
_WAITING = {"patience": (600.0, 365 * 86_400.0), "gathering": (30.0, 5.0)}
"""The program's timeouts in seconds for any clients, and for enough at first, as (default, value for volunteers)."""


def serve(
    recipe: Recipe,
    where: Path,
    data: Path | None = None,
    hosts: Sequence[str] = (),
    port: int | None = None,
    *,
    share: bool = True,
    hold: float = HOLD,
    progress: Progress | None = None,
    log: Log = log_to_stderr,
) -> dict[str, Any]:
    """Train with volunteers to the end of a recipe, or resume the run that the folder holds.

    Args:
        where: the run's folder.
        data: the folder of data sets.
        hosts: names or addresses by which volunteers reach this machine; none: only from this machine itself.
        port: the first of three consecutive ports: for training, for operators on this machine, and for enrolment;
            None: 9092, or the ports of the resumed run.
        share: whether volunteers can download the files that the task reads.
        hold: seconds for which an absent volunteer's client number is reserved, even if newcomers want it.
        progress: see `quorate.runs.federation.server.serve`.
        log: callback that receives each event as a line of text.

    Returns:
        The run's result; see `quorate.runs.run.simulate`.

    Raises:
        QuorateError: see `quorate.runs.federation.server.serve`.
    """
    require_federated(recipe)
    refuse_study(recipe, "with volunteers")
    folder = where / run_folder.IDENTITY
    new = not folder.exists()
    if new and (where / "run.json").exists():
        raise RunError(f"`{where}` holds a run without volunteers", "name another folder with --out")
    registry = _create_or_load_identities(folder, recipe.name, hosts, port)
    try:
        return _serve(_adapt_for_volunteers(recipe), where, data, registry, share, hold, progress, log)
    finally:
        if new and not (where / "run.json").exists():  # no run has begun, e.g. for lack of data
            shutil.rmtree(folder)
            with suppress(OSError):
                where.rmdir()


def resume(where: Path, data: Path | None = None, progress: Progress | None = None) -> dict[str, Any]:
    """Resume a run with volunteers, with the settings that it was started with; see `serve`."""
    chosen = run_folder.read(where)["volunteers"]
    share, hold = bool(chosen["share"]), float(chosen.get("hold", HOLD))
    return serve(run_folder.read_run_recipe(where), where, data, share=share, hold=hold, progress=progress)


def _create_or_load_identities(folder: Path, name: str, hosts: Sequence[str], port: int | None) -> Registry:
    """Create the federation's identities, or read those of a run that is resumed."""
    for host in hosts:
        if parse_address(host, 1)[1] != 1:
            raise RecipeError(f"--host is a name or an address without a port; got `{host}`", "--port 9092")
    if (folder / client_registry.FILE).exists():
        registry = client_registry.read(folder)
        if port not in (None, registry.port):
            raise RecipeError(f"volunteers of this run already use port {registry.port}", "leave out --port")
        return provisioning.renew(folder, hosts) if hosts else registry
    port = port or provisioning.PORT
    if not 1 <= port <= 65533:
        raise RecipeError(f"--port is the first of three ports, at most 65533; got {port}", "--port 9092")
    try:
        name = client_registry.require_name(name, "a federation")
    except RecipeError:
        name = "volunteers"
    return provisioning.init(folder, name, hosts, port=port, control_port=port + 1)


def _adapt_for_volunteers(recipe: Recipe) -> Recipe:
    """Return the recipe with timeouts for volunteers, and without availability or per-client comparison baselines.

    All volunteers have the same data, and they come and go as they like.
    """
    program = dict(recipe.tables["program"])
    program |= {key: other for key, (default, other) in _WAITING.items() if program.get(key) == default}
    tables = {key: table for key, table in recipe.tables.items() if key != "availability"} | {"program": program}
    comparison = recipe.comparison
    if recipe.compares_clients and comparison == ComparisonSettings():
        comparison = comparison.model_copy(update={"clients": 0})
    return replace(recipe, tables=tables, comparison=comparison)


def _serve(
    recipe: Recipe,
    where: Path,
    data: Path | None,
    registry: Registry,
    share: bool,
    hold: float,
    progress: Progress | None,
    log: Log,
) -> dict[str, Any]:
    """Run the federation's server together with the enrolment port, and return the run's result."""
    identity = ServerIdentity.load(where / run_folder.IDENTITY)
    own_hosts = [parse_address(address)[0] for address in registry.addresses]
    local = set(own_hosts) <= {"localhost", _LOCAL, "::1"}
    ports = Ports(f"{_LOCAL}:{registry.port}" if local else None)
    _require_free(range(registry.port, registry.port + 3))
    try:
        require_harmless(recipe.to_toml())
    except QuorateError as error:
        log(Problem(f"volunteers need the recipe's files, and --recipe FILE: {error.problem}"))
    with recorded_files() as files:

        @asynccontextmanager
        async def serve_enrolment(server: FederationServer) -> AsyncIterator[None]:
            """Open the enrolment port within this context, log how to join, and write the credits at the end."""
            described = await asyncio.to_thread(shared_files.describe_files, data, files)
            joining = JoinAddress(own_hosts[0], registry.control_port + 1, authority_code(identity.ca))
            endpoint = EnrolmentEndpoint(
                server, recipe, identity, where, joining, SharedData(data, described, share), hold
            )
            listener = https_server.listening(
                _LOCAL if local else "::",
                joining.port,
                identity.folder / "server.pem",
                identity.folder / "server.key",
                endpoint.routes(),
            )
            with listener:
                run_folder.update(where, {"volunteers": {"share": share, "hold": hold, "address": str(joining)}})
                log(f"volunteers join by typing:  {endpoint.command}")
                log(f"progress and credits:       https://{str(joining).partition('/')[0]}/")
                if share and described:
                    size = units.size(sum(file.bytes for file in described))
                    log(f"anybody can download the {size} of data that the task reads; --no-share prevents it")
                if local:
                    log(
                        "only this machine can reach it; for other machines, give --host NAME with the name by which"
                        " they reach this one"
                    )
                try:
                    yield
                finally:
                    endpoint.write_credits()

        return federation.serve(
            recipe, identity, where, data, ports, progress, log, companion=serve_enrolment, partitioned=True
        )


def _require_free(ports: Iterable[int]) -> None:
    """Raise if any of the ports is in use; this is checked before the task is loaded.

    Raises:
        RunError: naming the first one.
    """
    for port in ports:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((_LOCAL, port))
            except OSError as error:
                raise RunError(
                    f"port {port} can't be used: {error.strerror}",
                    "stop the other program, or begin a run with another --port, e.g. 9192",
                ) from error
