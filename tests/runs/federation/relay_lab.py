"""A federation whose ranks exchange messages, within one process: a server, and clients as tasks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from quorate.core import global_generators
from quorate.engines.grpc.relay.server import RelayServer
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.runs.federation.relayed import ranks
from quorate.runs.federation.relayed.relayed_client import run_rank
from quorate.runs.federation.relayed.relayed_server import run_server
from quorate.runs.recipe.recipe import Recipe

_SEEDING = threading.RLock()


def one_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let one thread at a time build a model or seed a pass: here all ranks share torch's global generator."""
    preserve = global_generators.preserve_rng_state
    training = ranks.Training

    def build(*arguments: Any) -> Any:
        with _SEEDING:
            return training(*arguments)

    @contextmanager
    def preserve_alone(device: Any) -> Iterator[None]:
        with _SEEDING, preserve(device):
            yield

    monkeypatch.setattr(global_generators, "preserve_rng_state", preserve_alone)
    monkeypatch.setattr(ranks, "Training", build)


class Network:
    """Forwards connections to the server's port, until it fails."""

    def __init__(self, port: int) -> None:
        self._port, self._open = port, set[asyncio.StreamWriter]()
        self._flowing = asyncio.Event()

    async def connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward a connection in both directions."""
        both = {writer}
        try:
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", self._port)
            both.add(server_writer)
            self._open |= both
            self._flowing = flowing = asyncio.Event()
            flowing.set()
            await asyncio.gather(_forward(reader, server_writer, flowing), _forward(server_reader, writer, flowing))
        except (OSError, asyncio.CancelledError):  # the server has ended, or the test
            for each in both:
                each.transport.abort()
        self._open -= both

    def fail(self) -> None:
        """Break all connections, with what is on its way."""
        for writer in self._open:
            writer.transport.abort()

    def freeze(self) -> Callable[[], None]:
        """Stop the newest connection without an end, as if its client were frozen; return what thaws it."""
        self._flowing.clear()
        return self._flowing.set


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, flowing: asyncio.Event) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 12):
            await flowing.wait()
            writer.write(data)
            await writer.drain()
    writer.close()


@dataclass
class Lab:
    """A running server, and what clients need to connect to it.

    Args:
        bundles: the folder of the clients' bundles.
        network: between the clients and the server.
        log: lines that the server and its clients have logged.
    """

    where: Path
    bundles: Path
    port: int
    running: asyncio.Task[dict[str, Any]]
    server: RelayServer
    recipe: Recipe
    network: Network
    log: list[str] = field(default_factory=list)
    clients: list[asyncio.Task[Any]] = field(default_factory=list)

    def join(self, number: int, recipe: Recipe | None = None) -> asyncio.Task[Any]:
        """Start a client, with its part of the data."""
        identity = ClientIdentity.load(self.bundles / f"c{number}.json")
        identity = replace(identity, addresses=(f"127.0.0.1:{self.port}",))
        home, part = (
            self.where.parent / f"home-{number}",
            (number % self.server.ranks.clients, self.server.ranks.clients),
        )
        chosen = recipe or self.recipe
        running = run_rank(identity, chosen, home, part=part, give_up=15, log=self.log.append)
        self.clients.append(asyncio.create_task(running))
        return self.clients[-1]

    async def done(self, step: int) -> None:
        """Wait until rank 0 has done a step."""
        while self.server.members[0].steps < step:
            await asyncio.sleep(0.005)


@asynccontextmanager
async def relay_lab(folder: Path, chosen: Recipe, identities: Path) -> AsyncIterator[Lab]:
    """Run a server while the context lasts."""
    listening: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    log, servers = list[str](), list[RelayServer]()

    @asynccontextmanager
    async def companion(server: RelayServer) -> AsyncIterator[None]:
        servers.append(server)
        yield

    where = folder / "run"
    serving = run_server(
        where,
        chosen,
        ServerIdentity.load(identities),
        "127.0.0.1:0",
        log=log.append,
        on_listening=listening.set_result,
        companion=companion,
    )
    running = asyncio.create_task(serving)
    await asyncio.wait({running, listening}, return_when=asyncio.FIRST_COMPLETED)
    if running.done():
        running.result()
    while not servers:
        await asyncio.sleep(0)
    network = Network(await listening)
    proxy = await asyncio.start_server(network.connect, "127.0.0.1", 0)
    port = proxy.sockets[0].getsockname()[1]
    lab = Lab(where, identities.parent, port, running, servers[0], chosen, network, log)
    try:
        yield lab
    finally:
        running.cancel()
        for client in lab.clients:
            client.cancel()
        await asyncio.gather(running, *lab.clients, return_exceptions=True)
        proxy.close()
