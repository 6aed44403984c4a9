"""A federation within one process, for tests: TLS sockets on loopback, and clients as tasks, working or scripted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import grpc
import torch

from quorate.core.settings import FederationSettings
from quorate.engines.grpc.protocol import (
    FROM_SERVERS,
    METHOD,
    SERVICE,
    End,
    Failed,
    Piece,
    Ready,
    Refusal,
    ReplyHeader,
    RequestHeader,
    make_hello,
)
from quorate.network.channels import channel_options
from quorate.network.frames import MessageHeader, frame, unframe
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.network.serialization import Blob
from quorate.runs.federation.agreement import fingerprints
from quorate.runs.federation.client import run_client
from quorate.runs.federation.server import run_server
from quorate.runs.recipe.recipe import Recipe, parse

RECIPE = """
workers = 3
[task]
name = "digits"
[partition]
name = "dirichlet"
alpha = 0.5
[program]
name = "federated"
rounds = 3
cohort = 3
quorum = 2
batch = 20
patience = 30.0
gathering = 20.0
[optimizer]
name = "sgd"
lr = 0.1
[simulator]
batching = "exact"
[record]
metrics = 1
evaluate = 0
[comparison]
local_only = false
patience = 100.0
pooled = false
[federation]
absence = 0.4
reconnect_grace = 20.0
stall = 10.0
keepalive = 10.0
reconnect = 0.02
reconnect_most = 0.2
"""


def recipe(**changes: str) -> Recipe:
    """Return the recipe, with lines replaced: `rounds="rounds = 9"`."""
    lines = [changes.get(line.split(" =")[0], line) for line in RECIPE.splitlines()]
    return parse("\n".join(lines), "federation", Path())


@dataclass
class Lab:
    """A running server, and what clients need to connect to it.

    Args:
        log: lines that the server and its clients have logged.
        servers: the `FederationServer`.
    """

    where: Path
    identities: Path
    port: int
    server: asyncio.Task[dict[str, Any]]
    recipe: Recipe
    log: list[str]
    servers: list[Any] = field(default_factory=list)

    def identity(self, number: int) -> ClientIdentity:
        """Return a client's identity, with the server's port."""
        identity = ClientIdentity.load(self.identities.parent / f"c{number}.json")
        return replace(identity, addresses=(f"127.0.0.1:{self.port}",))

    def join(self, number: int, home: Path | None = None) -> asyncio.Task[Any]:
        """Start a client."""
        home = home or self.where.parent / f"home-{number}"
        part = (number % self.recipe.workers, self.recipe.workers)
        return asyncio.create_task(
            run_client(self.identity(number), self.recipe, home, part=part, give_up=15, log=self.log.append)
        )


def create_identities(folder: Path, clients: int) -> Path:
    """Create a federation with clients `c0`, `c1`, ..., and return its folder; their bundles are beside it."""
    provisioning.init(folder / "identities", hosts=["127.0.0.1:9"], port=9)
    for number in range(clients):
        provisioning.invite(folder / "identities", f"c{number}", folder / f"c{number}.json")
    return folder / "identities"


@asynccontextmanager
async def lab(
    folder: Path, chosen: Recipe, identities: Path, port: int = 0, data: Path | None = None
) -> AsyncIterator[Lab]:
    """Run a server while the context lasts."""
    listening: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    log: list[str] = []
    servers: list[Any] = []

    @asynccontextmanager
    async def companion(server: Any) -> AsyncIterator[None]:
        servers.append(server)
        yield

    where = folder / "run"
    serving = run_server(
        where,
        chosen,
        ServerIdentity.load(identities),
        f"127.0.0.1:{port}",
        data=data,
        log=log.append,
        on_listening=listening.set_result,
        companion=companion,
    )
    server = asyncio.create_task(serving)
    await asyncio.wait({server, listening}, return_when=asyncio.FIRST_COMPLETED)
    if server.done():
        server.result()
    try:
        yield Lab(where, identities, await listening, server, chosen, log, servers)
    finally:
        server.cancel()
        with suppress(asyncio.CancelledError, Exception):
            await server


class ScriptedClient:
    """A client that sends what a test scripts, valid or not."""

    def __init__(self, lab: Lab, number: int) -> None:
        self.lab, self.identity = lab, lab.identity(number)

    async def __aenter__(self) -> ScriptedClient:
        identity = self.identity
        credentials = grpc.ssl_channel_credentials(identity.ca, identity.key, identity.cert)
        options = channel_options(FederationSettings())
        self.channel = grpc.aio.secure_channel(identity.addresses[0], credentials, options)
        self.call = self.channel.stream_stream(f"/{SERVICE}/{METHOD}")()
        return self

    async def __aexit__(self, *error: object) -> None:
        self.call.cancel()
        await self.channel.close()

    async def send(self, header: MessageHeader, content: bytes = b"") -> None:
        """Send a message."""
        await self.call.write(frame(header, content))

    async def receive(self, kind: type[MessageHeader]) -> Any:
        """Return the next message of a kind."""
        while True:
            data = await asyncio.wait_for(self.call.read(), 100)
            assert data is not grpc.aio.EOF, "the server has ended the stream"
            header, _ = unframe(data, FROM_SERVERS)
            if isinstance(header, kind):
                return header

    async def greet(self) -> None:
        """Send the first message of the handshake."""
        await self.send(make_hello({"samples": 9.0, **fingerprints(self.lab.recipe)}))

    async def connect(self, busy: str | None = None) -> None:
        """Complete the handshake.

        Args:
            busy: the id of the request that the client is processing or has replied to.
        """
        await self.greet()
        await self.send(Ready(held=(), busy=busy))

    async def request(self) -> RequestHeader:
        """Return the next request."""
        header: RequestHeader = await self.receive(RequestHeader)
        return header

    async def reply(self, request: RequestHeader, update: torch.Tensor, **changes: Any) -> None:
        """Send a complete reply; see `reply_to`."""
        header, blob = reply_to(request, update, **changes)
        await self.send(header)
        await self.send(*piece(header, blob))

    async def decline_requests(self) -> None:
        """Answer all further requests with a failure until the run ends, or the server would wait for the replies."""
        while not isinstance(header := await self.receive(MessageHeader), End):
            if isinstance(header, RequestHeader):
                await self.send(Failed(id=header.id, why="it can't evaluate"))

    async def refusal(self) -> str:
        """Return the reason why the server ends the stream, and "final" if the client must not reconnect."""
        refusal = await self.receive(Refusal)
        return f"{refusal.why} final" if refusal.final else str(refusal.why)


def reply_to(request: RequestHeader, update: torch.Tensor, **changes: Any) -> tuple[ReplyHeader, Blob]:
    """Return the header and the tensors of a valid reply, with changes to the header."""
    blob = Blob({"update": (update,)}, request.chunk)
    fields: dict[str, Any] = {
        "id": request.id,
        "round": request.round,
        "what": "train",
        "numbers": {"samples": 9.0, "steps": 1.0, "loss": 1.0},
        "tensors": blob.specs,
        "bytes": blob.bytes,
        "sha256": blob.sha256,
        "start": 0,
    }
    return ReplyHeader(**(fields | changes)), blob


def piece(header: ReplyHeader, blob: Blob, start: int = 0) -> tuple[Piece, bytes]:
    """Return all bytes of a reply from `start` on as one piece."""
    return Piece(id=header.id, offset=start), blob.read(start, blob.bytes)


def run(main: Callable[[], Any]) -> Any:
    """Run a test's coroutine, for minutes at most."""
    return asyncio.run(asyncio.wait_for(main(), 200))
