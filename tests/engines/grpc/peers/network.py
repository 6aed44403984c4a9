"""Requests, and clients of a federation with ports on loopback."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from ipaddress import ip_address
from pathlib import Path

import torch

from quorate.core.settings import FederationSettings
from quorate.engines.grpc.broadcast import Broadcast, ChunkCache, PartialRequest
from quorate.engines.grpc.peers.credentials import port_identity
from quorate.engines.grpc.peers.port import ChunkPort
from quorate.engines.grpc.peers.protocol import Peer
from quorate.federated import Request
from quorate.network.identity import x509
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.serialization import Blob

AUTHORITY = x509.authority("ours", 30)
LOCAL = ip_address("127.0.0.1")
CHUNK = 1024


def client(number: int, authority: x509.KeyPair = AUTHORITY) -> ClientIdentity:
    """Return the identity of a client; nobody listens at its server's address, which no test uses."""
    pair = x509.issue(authority, f"c{number}", "client", 30)
    return ClientIdentity(pair.key, pair.certificate, AUTHORITY.certificate, f"c{number}", number, (), "ours")


def broadcast(chunks: int, seed: int = 0) -> Broadcast:
    """Return a request of so many different chunks."""
    generator = torch.Generator().manual_seed(seed)
    tensors = {"parameters": (torch.rand(chunks * CHUNK // 4, generator=generator),)}
    return Broadcast.from_request(Request(0, tensors), Blob(tensors, CHUNK))


def content(request: Broadcast, sha256: str) -> bytes:
    """Return a chunk of a request."""
    return b"".join(request.blob.chunk_at(request.numbers[sha256]))


def partial(folder: Path, request: Broadcast, held: Sequence[str] = ()) -> PartialRequest:
    """Return a request of which some chunks have been received."""
    received = PartialRequest(request.header, ChunkCache(folder))
    for sha256 in held:
        received.add(sha256, memoryview(content(request, sha256)))
    return received


@asynccontextmanager
async def serving(number: int, request: PartialRequest) -> AsyncIterator[tuple[ChunkPort, Peer]]:
    """Serve a client's chunks on loopback, and yield its port and how others know it."""
    identity = client(number)
    own = port_identity(identity)
    port = ChunkPort(identity, own, FederationSettings())
    port.refused = ()
    port.share_request(request)
    listening = await port.open([LOCAL])
    try:
        yield port, Peer(number=number, host=LOCAL, port=listening, credentials=own.credentials, chunks=())
    finally:
        await port.close()
