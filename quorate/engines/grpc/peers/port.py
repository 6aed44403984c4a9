"""The port at which a client serves its chunks to other clients, by their SHA-256, and nothing else.

Over gRPC with mutual TLS: whoever connects needs a client's certificate of the federation. A request is a SHA-256 in
hexadecimal, and the reply one message: the chunk, or nothing if it has yet to arrive here.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc

from quorate.core.settings import FederationSettings
from quorate.engines.grpc.broadcast import ChunkLocation, PartialRequest
from quorate.engines.grpc.peers.addresses import Address
from quorate.engines.grpc.peers.credentials import PortIdentity
from quorate.network.addresses import format_address
from quorate.network.channels import channel_options
from quorate.network.identity import x509
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.secure_server import server_credentials

SERVICE, METHOD = "quorate.Peer", "Chunk"
PATIENCE = 2.0
"""Seconds that a peer's request waits for its chunk to arrive here, or for a free upload slot."""
_UPLOADS = 4  # chunks that are sent at once
_CALLS = 256  # requests that are accepted at once
_REQUEST_BYTES = 1 << 10  # at most


class ChunkPort:
    """The gRPC server through which a client serves chunks to other clients.

    Args:
        identity: this client's identity.
        own: certificates of the port.
    """

    def __init__(self, identity: ClientIdentity, own: PortIdentity, settings: FederationSettings) -> None:
        """Prepare the gRPC server that serves this client's chunks to other clients, without starting it."""
        self._identity, self._own, self._settings = identity, own, settings
        self._server: Any = None
        self._uploads, self._arrival = asyncio.Semaphore(_UPLOADS), asyncio.Event()
        self._cached: Mapping[str, ChunkLocation] = {}
        self._request: PartialRequest | None = None
        self._receiving = False
        self.refused: Collection[str] | None = None
        """SHA-256 digests of excluded clients' certificates; None until the server sends them, refusing everyone."""

    async def open(self, addresses: Sequence[Address]) -> int:
        """Listen at addresses of this machine, and return the port; 0 if that is not possible."""
        await self.close()
        own, port = self._own.pair, 0
        options = [each for each in channel_options(self._settings) if each[0] != "grpc.max_receive_message_length"]
        options.append(("grpc.max_receive_message_length", _REQUEST_BYTES))
        self._server = grpc.aio.server(options=options, maximum_concurrent_rpcs=_CALLS)
        handler = grpc.unary_stream_rpc_method_handler(self._serve)
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, {METHOD: handler}),))
        credentials = server_credentials(own.key, own.certificate, self._identity.ca)
        for address in addresses:
            with suppress(RuntimeError):  # the port may be taken at a second address
                port = self._server.add_secure_port(format_address(str(address), port), credentials) or port
        if port:
            await self._server.start()
        return int(port)

    async def close(self) -> None:
        """Stop listening."""
        server, self._server = self._server, None
        if server is not None:
            await server.stop(grace=0)

    def share_cache(self, cached: Mapping[str, ChunkLocation]) -> None:
        """Serve the chunks that the client has before its first request."""
        self._cached, self._request = cached, None

    def share_request(self, request: PartialRequest) -> None:
        """Serve only the chunks of this request, including those that have yet to arrive."""
        self._cached, self._request, self._receiving = {}, request, True
        self.chunk_arrived()

    def chunk_arrived(self) -> None:
        """Wake up the peers' calls that are waiting for a chunk, so that they check again."""
        arrival, self._arrival = self._arrival, asyncio.Event()
        arrival.set()

    def stop_receiving(self) -> None:
        """Mark the request's missing chunks as no longer expected, so that peers stop waiting for them."""
        self._receiving = False
        self.chunk_arrived()

    def _location(self, sha256: str) -> ChunkLocation | None:
        """Return a chunk's location on disk, in the current request if there is one, else in the cache; or None."""
        return self._cached.get(sha256) if self._request is None else self._request.location(sha256)

    def _is_chunk_expected(self, sha256: str) -> bool:
        """Return whether the chunk belongs to the request being received and has not arrived yet."""
        return self._receiving and self._request is not None and sha256 in self._request.missing

    async def _serve(self, request: bytes, context: Any) -> None:
        """Send a chunk; gRPC calls this."""
        (certificate,) = context.auth_context().get("x509_pem_cert", [b""])
        if self.refused is None or x509.fingerprint(certificate) in self.refused:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, "this client has been excluded")
        sha256 = request.decode("ascii", "replace")
        with suppress(TimeoutError):
            async with asyncio.timeout(PATIENCE):
                while self._is_chunk_expected(sha256):
                    await self._arrival.wait()
        location = self._location(sha256)
        if location is None:
            if not self._is_chunk_expected(sha256):
                await context.abort(grpc.StatusCode.NOT_FOUND, "this client does not have the chunk")
            await context.write(b"")
            return
        async with self._upload_slot() as free:
            content = await asyncio.to_thread(_read_verified_chunk, location, sha256) if free else b""
            if content is None:
                await context.abort(grpc.StatusCode.NOT_FOUND, "this client's copy of the chunk is damaged")
            await context.write(content)

    @asynccontextmanager
    async def _upload_slot(self) -> AsyncIterator[bool]:
        """Wait up to `PATIENCE` seconds for a free upload slot, and yield whether one was acquired."""
        try:
            async with asyncio.timeout(PATIENCE):
                await self._uploads.acquire()
        except TimeoutError:
            yield False
            return
        try:
            yield True
        finally:
            self._uploads.release()


def _read_verified_chunk(location: ChunkLocation, sha256: str) -> bytes | None:
    """Return a chunk from the disk; None if it is damaged there."""
    content = location.read()
    return content if hashlib.sha256(content).hexdigest() == sha256 else None
