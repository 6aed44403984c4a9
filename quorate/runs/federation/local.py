"""Runs a federation's server and clients as processes on this machine, and resumes any federation."""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from quorate.core.errors import RunError
from quorate.core.files import write_atomically
from quorate.core.log import Problem, log_to_stderr
from quorate.core.settings import AuditorSettings
from quorate.engines.grpc.auditor_sessions import AuditorSessions
from quorate.engines.grpc.client import _FailedRequest
from quorate.engines.grpc.connection import ClientRejected
from quorate.engines.grpc.server import FederationServer
from quorate.engines.processes.launcher import launch
from quorate.network.addresses import format_address
from quorate.network.background import start_task
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.privacy.secure_aggregation.common.vaults import identity as load_client_key
from quorate.runs import run_folder
from quorate.runs.devices import UnusedDevice
from quorate.runs.federation import roles
from quorate.runs.federation.auditor import AuditedClient, run_auditor
from quorate.runs.federation.auditor_keys import has_auditors, load_auditor_key
from quorate.runs.federation.client import run_client
from quorate.runs.federation.operators import Ports
from quorate.runs.federation.server import run_server
from quorate.runs.recipe.given import pack_objects
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import Progress

_LOCAL = "127.0.0.1"
_AUDITOR = "auditor"  # its name, and its folder in that of the run
_VOLUNTEERS = "quorate.volunteers.server"  # found by name: it stands above `runs`, and resumes its own runs
_START_SECONDS = 120.0  # at most, until the server listens and its clients are connected
_POLL_SECONDS = 0.05


def resume_server(where: Path, progress: Progress | None = None) -> dict[str, Any]:
    """Resume the server of a run whose clients are on other machines.

    Args:
        progress: see `quorate.runs.federation.server.serve`.
    """
    facts = run_folder.read(where)
    if "rank" in facts:
        raise RunError(
            f"`{where}` is a client's folder: only the server can resume the run",
            "quorate federation join BUNDLE RECIPE",
        )
    if facts.get("identity") is None:
        raise RunError(
            f"the server of `{where}` never started listening",
            "start it again: quorate federation serve RECIPE --out RUN",
        )
    data = Path(facts["data"]) if facts["data"] else None
    if "volunteers" in facts:
        return dict(import_module(_VOLUNTEERS).resume(where, data, progress))
    ports = Ports(**facts["ports"])
    identity = ServerIdentity.load(Path(facts["identity"]))
    return roles.serve(run_folder.read_run_recipe(where), identity, where, data, ports, progress)


def launch_processes(where: Path, size: int, show: bool, poll: Callable[[], None] | None = None) -> dict[str, Any]:
    """Start a server and its clients on this machine, which communicate over TLS, and wait for the end of the run.

    Client i has shard i of the data, as in a simulation, and the result is the simulation's. Masked updates are
    audited by one more process, whichever `auditors` the recipe names.

    Args:
        show: whether the server draws a table of its rounds.
        poll: A function that is called repeatedly while the processes run.
    """
    with tempfile.TemporaryDirectory(prefix="quorate-") as private:
        identities = Path(private) / "federation"
        provisioning.init(identities, "local", [_LOCAL])
        for number in range(size):
            provisioning.invite(identities, f"client-{number}")
        is_audited = has_auditors(run_folder.read_run_recipe(where))
        if is_audited:
            provisioning.invite(identities, _AUDITOR)
            _create_keys(where, size)
        commands = [
            [sys.executable, "-m", "quorate", "federation", "member", str(where), str(number), private]
            for number in range(size + 1 + is_audited)
        ]
        commands[size] += ["--show"] if show else []
        launch(commands, Path(private), range(size), poll, pack_objects(run_folder.read_run_recipe(where)))
    return run_folder.recorded_result(where)


def _create_keys(where: Path, size: int) -> None:
    """Create any missing keys of the auditor and the clients, before a process reads them."""
    for home in (where / _AUDITOR, *(where / "clients" / str(number) for number in range(size))):
        home.mkdir(mode=0o700, parents=True, exist_ok=True)
        load_auditor_key(home) if home.name == _AUDITOR else load_client_key(home)


@asynccontextmanager
async def _wait_for_all_clients(server: FederationServer) -> AsyncIterator[None]:
    """Wait until all clients are connected, so that the first selection is from all of them, as in a simulation."""
    deadline = time.monotonic() + _START_SECONDS
    watching = start_task(_fail_when_client_ends(server), "check for ended clients")
    clients = server.sessions.clients  # in a resumed run, some may be excluded, or have a request since before
    while any(each.stream is None and each.excluded is None for each in clients) and time.monotonic() < deadline:
        await asyncio.sleep(_POLL_SECONDS)
    auditors = server.auditors
    while isinstance(auditors, AuditorSessions) and not auditors.are_connected and time.monotonic() < deadline:
        await asyncio.sleep(_POLL_SECONDS)
    try:
        yield
    finally:
        watching.cancel()


async def _fail_when_client_ends(server: FederationServer) -> None:
    """End the run when a client has ended because its task failed: here, all clients run the same task."""
    while (ended := next((each for each in server.sessions.clients if each.ended), None)) is None:
        await asyncio.sleep(_POLL_SECONDS)
    server.fail(RunError(f"client {ended.number} has ended: {ended.problem}"))


def run_local_process(where: Path, number: int, private: Path, progress: Progress | None = None) -> None:
    """Run one process of a federation on this machine.

    Args:
        number: which process to run: a client's number; the number of clients for the server; one more for the auditor.
        private: a folder with the identities, where the server writes its port.
    """
    recipe, facts = run_folder.read_run_recipe(where), run_folder.read(where)
    data = Path(facts["data"]) if facts["data"] else None
    port_file = private / "port"
    if has_auditors(recipe):
        auditor = AuditorSettings(name=_AUDITOR, key=load_auditor_key(where / _AUDITOR).public.hex())
        recipe = replace(recipe, privacy=recipe.privacy.model_copy(update={"auditors": (auditor,)}))
    if number == recipe.workers:

        def write_port_file(port: int) -> None:
            write_atomically(port_file, str(port).encode())

        asyncio.run(
            run_server(
                where,
                recipe,
                ServerIdentity.load(private / "federation"),
                f"{_LOCAL}:0",
                data=data,
                progress=progress,
                companion=_wait_for_all_clients,
                on_listening=write_port_file,
                partitioned=True,
            )
        )
        return
    name = _AUDITOR if number > recipe.workers else f"client-{number}"
    client = ClientIdentity.load(private / "federation" / "invitations" / f"{name}.json")
    deadline = time.monotonic() + _START_SECONDS
    while not port_file.exists():
        if time.monotonic() > deadline:
            raise RunError(f"client {number}: the server has not started within {_START_SECONDS:g} seconds")
        time.sleep(_POLL_SECONDS)
    client = replace(client, addresses=(format_address(_LOCAL, int(port_file.read_text())),))
    if number > recipe.workers:
        keys = [load_client_key(where / "clients" / str(each)).public.hex() for each in range(recipe.workers)]
        audited = [
            AuditedClient(number=each, key=key, data=data, part=f"{each}/{len(keys)}") for each, key in enumerate(keys)
        ]
        asyncio.run(run_auditor(client, recipe, where / _AUDITOR, audited, log=lambda text: None))
        return
    home, part = where / "clients" / str(number), (number, recipe.workers)
    run = partial(run_client, device=facts.get("device"), threads=facts.get("threads"), saves_model=False)
    with suppress(ClientRejected):  # an excluded client must not stop the others
        asyncio.run(run(client, recipe, home, data=data, part=part, log=partial(_log_problem, recipe, number)))


def _log_problem(recipe: Recipe, number: int, text: str) -> None:
    """Print what only a client knows: that its device is not used, and private errors. The server reports the rest."""
    if isinstance(text, UnusedDevice):
        log_to_stderr(text)
    elif isinstance(text, _FailedRequest) and recipe.privacy._hides_data:
        log_to_stderr(Problem(f"client {number}: {text}"))
