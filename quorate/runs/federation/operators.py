"""Code shared by all federation servers: their ports, the control port for operators, and the run's status."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from quorate.core.errors import QuorateError, RunError
from quorate.core.files import quote_path
from quorate.engines.grpc.control_plane import ControlHandlers, Status, control_server
from quorate.engines.grpc.protocol import Refusal
from quorate.engines.grpc.sessions import ClientSessions
from quorate.network.addresses import format_address, parse_address
from quorate.network.background import start_task
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.identity.expiry import Reminders, days_left
from quorate.runs import run_folder
from quorate.runs.federation.handshake import Log
from quorate.runs.federation.reminders import INTERVAL, remind

ENGINE = "federation"
_LOCAL = "127.0.0.1"
REVOCATION_SECONDS = 0.5  # between two checks for revoked clients


@dataclass(frozen=True)
class Ports:
    """Where a server listens.

    Args:
        address: HOST:PORT for clients; None: the federation's port, on all networks.
        control: HOST:PORT for operators; None: the federation's control port, on this machine only.
    """

    address: str | None = None
    control: str | None = None

    def resolve_addresses(self, identity: ServerIdentity) -> tuple[str, str]:
        """Return the client address and the control address as HOST:PORT, with defaults filled in.

        Raises:
            RecipeError: if one is not an address.
        """
        registry = identity.registry
        address = f"[::]:{registry.port}"
        if self.address:
            address = format_address(*parse_address(self.address, registry.port, min_port=0))
        control = self.control or format_address(_LOCAL, registry.control_port)
        return address, format_address(*parse_address(control, registry.control_port, min_port=0))


def control_address(run: Path) -> tuple[str, Path]:
    """Return the address of a run's control port, and the folder of its federation.

    Raises:
        RunError: if the folder holds no run, or one without a control port.
    """
    if not (run / "run.json").exists():
        raise RunError(
            f"`{run}` is not a run folder yet",
            "a server creates its run folder once its clients have agreed on the columns of their tables; until then,"
            " see its log",
        )
    facts = run_folder.read(run)
    if facts["engine"] != ENGINE or facts.get("identity") is None:
        raise RunError(
            f"`{run}` is not a run of `quorate federation serve`", f"its metrics are in {run / 'metrics.jsonl'}"
        )
    return str(facts["control"]), Path(facts["identity"])


def with_registry(status: Status, where: Path, identity: ServerIdentity) -> Status:
    """Return the status with the run folder, and each client's name, revocation and certificate expiry added."""
    clients = list(status.clients)
    for number, registered in enumerate(identity.registry.clients[: len(clients)]):
        state = "revoked" if registered.state == "revoked" else clients[number].state
        left = days_left(registered.expires)
        clients[number] = replace(clients[number], name=registered.name, state=state, days_left=left)
    return replace(status, run=str(where.resolve()), clients=tuple(clients))


def reachable_host(host: str) -> str:
    """Return the host by which this machine reaches a server that listens at `host`."""
    return _LOCAL if host in ("::", "0.0.0.0") else host


@asynccontextmanager
async def control_port(
    where: Path,
    identity: ServerIdentity,
    ports: Ports,
    handlers: ControlHandlers,
    end_revoked: Callable[[], None],
    log: Log,
    facts: Mapping[str, Any] = {},
    invited: bool = True,
) -> AsyncIterator[None]:
    """Serve the operators' control port while the context lasts, and record its address in the run folder.

    Args:
        end_revoked: function that is called periodically to disconnect revoked clients; new connections are checked
            when they open.
        facts: additional entries for `run.json`.
        invited: see `remind`.
    """
    _, control = ports.resolve_addresses(identity)
    reminding = partial(remind, identity, Reminders(), invited, log)
    repeated = [
        start_task(_call_periodically(end_revoked, REVOCATION_SECONDS), "check for revoked clients", log),
        start_task(_call_periodically(reminding, INTERVAL), "certificate reminders", log),
    ]
    handlers = ControlHandlers(partial(_status_with_registry, handlers.status, where, identity), handlers.stop)
    try:
        async with control_server(identity, control, handlers) as port:
            own = format_address(reachable_host(parse_address(control, min_port=0)[0]), port)
            given = {"address": ports.address, "control": ports.control}
            at = {"identity": str(identity.folder.resolve()), "control": own, "ports": given}
            run_folder.update(where, {**facts, **at})
            log(f"run: {where}; its status: quorate federation status {quote_path(where)} --watch")
            yield
    finally:
        for task in repeated:
            task.cancel()


def _disconnect_revoked(sessions: ClientSessions, identity: ServerIdentity) -> None:
    """Disconnect revoked clients, and stop waiting for their replies."""
    clients = identity.registry.clients
    for session in sessions.clients[: len(clients)]:
        if clients[session.number].state == "revoked" and (session.stream is not None or not session.refused):
            name = clients[session.number].name
            reason = f"client `{name}` ({session.number}) is revoked"
            session.name, session.refused = name, "it is revoked"
            sessions.fail_request(session, reason)
            if session.stream is not None:
                session.stream.close(Refusal(why=reason, final=True))


def _status_with_registry(status: Callable[[], Status], where: Path, identity: ServerIdentity) -> Status:
    """Return the server's current status, extended with information from the client registry."""
    return with_registry(status(), where, identity)


async def _call_periodically(action: Callable[[], None], seconds: float) -> None:
    """Call `action` forever with `seconds` between calls, ignoring any `QuorateError`."""
    while True:
        with suppress(QuorateError):  # of a registry that can't be read: the server rejects new connections then
            action()
        await asyncio.sleep(seconds)


def listening_log(identity: ServerIdentity, address: str, log: Log) -> Callable[[int], None]:
    """Return a function that logs at which port a server listens for clients.

    Args:
        address: HOST:PORT.
    """
    host = parse_address(address, min_port=0)[0]
    return lambda port: log(f"federation `{identity.federation}` listens for clients at {format_address(host, port)}")
