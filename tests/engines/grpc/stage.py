"""A server that runs a test's own program, for scripted clients."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any

import torch

from quorate.engines import NullRecorder
from quorate.engines.grpc.server import FederationServer
from quorate.engines.grpc.server_storage import ServerStore
from quorate.engines.grpc.servicer import grpc_server
from quorate.engines.grpc.sessions import SessionRules
from quorate.engines.trace import Trace
from quorate.federated import Request, Server
from quorate.federated.round_log import RoundLog
from quorate.network.identity.credentials import ServerIdentity
from quorate.runs.federation.agreement import fingerprints
from tests.engines.federation_lab import Lab, recipe

LIKE = torch.arange(4.0)
TIMEOUT = 0.2  # seconds, for waits that are to end by their timeout


class StoreRecorder(NullRecorder):
    """Restores what the store has committed."""

    def __init__(self, store: ServerStore) -> None:
        self._store = store

    def restore(self, rank: int, state: Any, memory: Any) -> Any:
        checkpoint = self._store.checkpoint()
        return (0, state, memory) if checkpoint is None else (checkpoint.round, checkpoint.state, memory)


def request(round: int, steps: float | None = None, tensors: Mapping[str, Any] | None = None) -> Request:
    """Return a request of a round; `tensors` are those of another one, to be shared."""
    numbers = {} if steps is None else {"steps": steps}
    return Request(round, {"parameters": (LIKE + round,)} if tensors is None else tensors, numbers)


@asynccontextmanager
async def stage(
    folder: Path, identities: Path, act: Callable[[Server], Awaitable[Any]], **changes: str
) -> AsyncIterator[Lab]:
    """Run `act` as the program of a server, or resume it; `server` of what is yielded is its task."""
    chosen, log = recipe(**changes), list[str]()
    (folder / "run").mkdir(exist_ok=True)
    identity = ServerIdentity.load(identities)
    with closing(ServerStore(folder / "run" / "federation", identity.registry.registrations)) as store:
        limits = {"update": (LIKE,)}
        rules = SessionRules(
            store.run, chosen.rules, lambda kind: limits, chosen.federation, log.append, fingerprints(chosen)
        )
        checkpoint = store.checkpoint()
        facts = {} if checkpoint is None else checkpoint.facts
        server = FederationServer(
            store,
            rules,
            3,
            recorder=StoreRecorder(store),
            trace=Trace(4),
            round_log=RoundLog(folder / "run"),
            facts=dict,
            violations=facts.get("offences"),
            samples=facts.get("samples"),
        )
        async with grpc_server(server.sessions, identity, rules, "127.0.0.1:0") as port:

            async def program(node: Server) -> Any:
                return await act(node)

            task = asyncio.create_task(server.run(program))
            try:
                yield Lab(folder / "run", identities, port, task, chosen, log, [server])
            finally:
                task.cancel()
                with suppress(asyncio.CancelledError, Exception):
                    await task


async def connected(server: Server, *clients: int) -> None:
    """Wait until clients are connected and idle."""
    while not set(clients) <= set(server.present()):
        await server.arrivals(server.now() + TIMEOUT)
