"""A client's side of the chunk exchange: it serves the chunks it has, and downloads the chunks it lacks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence

from quorate.core.errors import DataError
from quorate.core.log import Problem
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.broadcast import ChunkCache, PartialRequest, chunk_numbers
from quorate.engines.grpc.peers.addresses import Address, local_addresses, may_connect
from quorate.engines.grpc.peers.channels import PeerChannels
from quorate.engines.grpc.peers.credentials import PortIdentity, port_identity, require_client
from quorate.engines.grpc.peers.download import ChunkDownload, DownloadActions
from quorate.engines.grpc.peers.port import PATIENCE, ChunkPort
from quorate.engines.grpc.peers.protocol import (
    FROM_SERVERS,
    PORT,
    Downloaded,
    MissingChunks,
    Peer,
    Peers,
    PortOffer,
    Refused,
)
from quorate.network.background import start_task
from quorate.network.frames import MalformedMessage, MessageHeader
from quorate.network.identity.credentials import ClientIdentity

_RATE = 1 << 17  # bytes in a second, below which a client counts as too slow
_SUSPENSION = 300.0  # seconds for which a client that has failed is not asked again
_IN_FLIGHT = 1 << 26  # bytes of chunks that are fetched at the same time


class PeerExchange:
    """One client's chunk exchange with other clients; does nothing unless `[federation] peers` is set.

    Args:
        identity: this client's identity.
        settings: the recipe's [federation] settings.
        log: callback that receives each event as a line of text.
        send: sends the server a message, if the client is connected; it returns at once.
        on_chunk: called after a chunk from another client has been written to the request's file.
    """

    def __init__(
        self,
        identity: ClientIdentity,
        settings: FederationSettings,
        log: Callable[[str], None],
        send: Callable[[MessageHeader], None],
        on_chunk: Callable[[], None],
    ) -> None:
        """Set up an idle exchange of request chunks with other clients; no port is opened yet."""
        self._identity, self._settings, self._log = identity, settings, log
        self._send, self._on_chunk = send, on_chunk
        self._own: PortIdentity | None = None
        self._port: ChunkPort | None = None
        self._number, self._addresses = 0, tuple[Address, ...]()
        self._partial: PartialRequest | None = None
        self._download: ChunkDownload | None = None
        self._task: asyncio.Task[None] | None = None
        self._suspended = dict[int, float]()
        self._offered = False

    @property
    def expected(self) -> tuple[type[MessageHeader], ...]:
        """The chunk-exchange message types that the server may send."""
        return FROM_SERVERS if self._settings.peers else ()

    async def open_port(self, server: str) -> dict[str, float]:
        """Open the port for other clients, and return its number as a fact for this client's `Hello`.

        Args:
            server: the server's address, as HOST:PORT.
        """
        if not self._settings.peers:
            return {}
        self._offered = False
        addresses = await local_addresses(server)
        if self._port is None or addresses != self._addresses:
            if self._port is None:
                self._own = port_identity(self._identity)
                self._port = ChunkPort(self._identity, self._own, self._settings)
            self._addresses, self._number = addresses, await self._port.open(addresses)
            if self._number:
                self._log(f"other clients can download requests from this client at port {self._number}")
            else:
                self._log(Problem("can't open a port for other clients: this client only downloads from them"))
        return {PORT: float(self._number)}

    def serve_cached_chunks(self, cache: ChunkCache) -> None:
        """Offer other clients the chunks that this client had cached before it connected."""
        if self._port is not None and self._partial is None:
            self._port.share_cache(cache.locations())

    def receive(self, partial: PartialRequest) -> None:
        """Switch to a new incoming request: stop downloading the previous one, and share the new one's chunks."""
        self.stop()
        if self._port is not None:
            self._partial = partial
            self._port.share_request(partial)

    def chunk_arrived(self, sha256: str) -> None:
        """Note a chunk that the server has sent."""
        if self._port is not None:
            self._port.chunk_arrived()
        if self._download is not None:
            self._download.chunk_arrived(sha256)

    def handle(self, header: MessageHeader) -> None:
        """Handle a chunk-exchange message from the server: a list of excluded clients, or of peers to download from.

        Raises:
            MalformedMessage: if it does not fit the request.
        """
        if isinstance(header, Refused) and self._port is not None and self._own is not None:
            self._port.refused = frozenset(header.certificates)
            if self._number and not self._offered:
                self._offered = True
                self._send(PortOffer(credentials=self._own.credentials))
        elif isinstance(header, Peers) and self._partial is not None and header.id == self._partial.header.id:
            self._start_download(self._partial, header.peers)

    def stop(self) -> None:
        """Stop downloading the current request, because it is complete, dropped or interrupted."""
        if self._task is not None:
            self._task.cancel()
        if self._port is not None:
            self._port.stop_receiving()
        self._download = self._task = None

    async def close(self) -> None:
        """End the exchange, and close the port."""
        self.stop()
        if self._port is not None:
            await self._port.close()

    def _start_download(self, partial: PartialRequest, peers: Sequence[Peer]) -> None:
        """Start downloading chunks from the listed peers; chunks of unusable peers are requested from the server."""
        chunks, now = partial.header.chunks, time.monotonic()
        sources: dict[str, list[int]] = {}
        usable = dict[int, Peer]()
        for peer in peers:
            if any(number >= len(chunks) for number in peer.chunks):
                raise MalformedMessage("a list of peers with chunks that are not part of the request")
            if self._suspended.get(peer.number, 0.0) <= now and self._is_valid_peer(peer):
                usable[peer.number] = peer
            for number in peer.chunks:
                sources.setdefault(chunks[number], []).extend([peer.number] if peer.number in usable else [])
        size = partial.header.chunk
        timeout = 2 * PATIENCE + size / _RATE
        channels = PeerChannels(self._identity, self._settings, usable)
        actions = self._build_download_actions(partial, channels)
        self._download = ChunkDownload(partial, sources, actions, timeout, max(2, _IN_FLIGHT // size))
        self._task = start_task(_download_and_close(self._download, channels), "download from peers", self._log)

    def _is_valid_peer(self, peer: Peer) -> bool:
        """Return whether a peer has an address that this client may connect to, and valid credentials."""
        if not any(may_connect(own, peer.host) for own in self._addresses):
            return False
        try:
            require_client(peer.credentials, self._identity.ca)
        except DataError as error:
            self._log(Problem(f"client {peer.number} is not asked for chunks: {error.problem}"))
            return False
        return True

    def _build_download_actions(self, partial: PartialRequest, channels: PeerChannels) -> DownloadActions:
        """Return the callbacks by which a download fetches chunks, reports to the server and suspends peers."""
        id, numbers = partial.header.id, chunk_numbers(partial.header.chunks)

        def chunk_written() -> None:
            """Notify this client's chunk port and the `on_chunk` callback that a chunk has arrived."""
            if self._port is not None:
                self._port.chunk_arrived()
            self._on_chunk()

        def report(chunks: Sequence[str], wrong: Sequence[int]) -> None:
            """Tell the server which chunks were downloaded and which peers sent corrupt ones, and log those peers."""
            for peer in wrong:
                self._log(Problem(f"client {peer} has sent a chunk that does not match its SHA-256"))
            self._send(Downloaded(id=id, chunks=_chunk_indices(numbers, chunks), wrong=tuple(wrong)))

        def suspend(peer: int) -> None:
            """Mark a peer as unusable for downloads during the next `_SUSPENSION` seconds."""
            self._suspended[peer] = time.monotonic() + _SUSPENSION

        return DownloadActions(
            fetch=channels.fetch,
            on_chunk=chunk_written,
            request=lambda chunks: self._send(MissingChunks(id=id, chunks=_chunk_indices(numbers, chunks))),
            report=report,
            suspend=suspend,
        )


def _chunk_indices(numbers: Mapping[str, int], chunks: Sequence[str]) -> tuple[int, ...]:
    """Return the sorted indices of chunks, given their SHA-256 digests."""
    return tuple(sorted(numbers[sha256] for sha256 in chunks))


async def _download_and_close(download: ChunkDownload, channels: PeerChannels) -> None:
    """Run a chunk download, then close the connections to the peers, even after an error."""
    try:
        await download.run()
    finally:
        await channels.close()
