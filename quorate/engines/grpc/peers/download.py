"""Downloads a request's chunks from several other clients at once.

A chunk is used only if it matches its SHA-256. Chunks that no client sends in time are requested from the server.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf

from quorate.engines.grpc.broadcast import PartialRequest
from quorate.network.background import start_task
from quorate.network.frames import MalformedMessage

_PAUSE = 0.05  # seconds before a client that does not have a chunk yet is asked again
_REPORTED = 32  # chunks in a report, unless the download has ended


class ChunkNotHeld(Exception):
    """The other client does not have the chunk, and does not expect it."""


class PeerFailed(Exception):
    """The other client can't be reached, or has not sent the chunk."""


@dataclass(frozen=True)
class DownloadActions:
    """The callbacks through which a `ChunkDownload` talks to other clients and the server.

    Args:
        fetch: returns a chunk, given the number of a client and the chunk's SHA-256; b"" if it has yet to arrive there.
            Raises `ChunkNotHeld` or `PeerFailed`.
        on_chunk: called after a chunk has been written to the request's file.
        request: asks the server for chunks.
        report: tells the server which chunks have arrived, and which clients have sent wrong ones.
        suspend: called with the number of a client that should not be asked again for a while.
    """

    fetch: Callable[[int, str], Awaitable[bytes]]
    on_chunk: Callable[[], None]
    request: Callable[[Sequence[str]], None]
    report: Callable[[Sequence[str], Sequence[int]], None]
    suspend: Callable[[int], None]


class ChunkDownload:
    """Downloads some of a request's chunks from other clients, and falls back to the server.

    Args:
        partial: the partially received request, to which chunks are written.
        sources: the clients that have a chunk, by its SHA-256, the preferred one first.
        timeout: seconds that a chunk may take.
        at_once: maximum number of chunks that are fetched concurrently.
    """

    def __init__(
        self,
        partial: PartialRequest,
        sources: Mapping[str, Sequence[int]],
        actions: DownloadActions,
        timeout: float,
        at_once: int = 64,
    ) -> None:
        """Queue each missing chunk at a peer that has it, and leave the chunks without a source to the server."""
        self._partial, self._actions, self._timeout = partial, actions, timeout
        self._sources = {sha256: list(peers) for sha256, peers in sources.items() if sha256 in partial.missing}
        self._open = set(self._sources)
        self._from_server = partial.missing - self._open
        self._queues = {peer: asyncio.Queue[str]() for peers in self._sources.values() for peer in peers}
        self._slots, self._changed = asyncio.Semaphore(at_once), asyncio.Event()
        self._unavailable, self._fetched, self._wrong = list[str](), list[str](), list[int]()
        self._began = self._progress = time.monotonic()
        self._server_seconds = 0.0
        self._waited_for = set[int]()
        for sha256 in self._sources:
            self._try_next_source(sha256)

    async def run(self) -> None:
        """Download until each chunk has arrived, or has been requested from the server."""
        workers = [start_task(self._fetch_from(peer), "download from a peer") for peer in self._queues]
        try:
            while self._open:
                left = self._deadline() - time.monotonic()
                if left <= 0:
                    self._fall_back_to_server()
                elif not self._unavailable:
                    self._changed.clear()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(None if left == inf else left):
                            await self._changed.wait()
                self._request_unavailable()
                if self._wrong or len(self._fetched) >= _REPORTED:
                    self._report_progress()
        finally:
            for worker in workers:
                worker.cancel()
        self._report_progress()

    def chunk_arrived(self, sha256: str) -> None:
        """Record that a chunk has been stored, whether it came from the server or from another client."""
        self._progress = time.monotonic()
        self._open.discard(sha256)
        if sha256 in self._from_server:
            self._from_server.discard(sha256)
            self._server_seconds = self._progress - self._began
        self._changed.set()

    def _deadline(self) -> float:
        """Return the monotonic time until which to wait for the next chunk.

        There is no deadline while the server is still sending this client's own share, since the other clients are
        waiting for theirs too. If that took long, the server is slow, and the other clients may need as long again.
        """
        return inf if self._from_server else self._progress + max(self._timeout, self._server_seconds)

    def _fall_back_to_server(self) -> None:
        """Mark all outstanding chunks to be requested from the server, and suspend the peers that did not deliver."""
        for peer in self._waited_for:
            self._actions.suspend(peer)
        self._unavailable = list(self._open)

    def _request_unavailable(self) -> None:
        """Request from the server the outstanding chunks that no other client can provide."""
        unavailable, self._unavailable = [each for each in self._unavailable if each in self._open], []
        if unavailable:
            self._open.difference_update(unavailable)
            self._actions.request(unavailable)

    def _report_progress(self) -> None:
        """Report the newly fetched chunks, and the peers that sent corrupt chunks, to the server."""
        if self._fetched or self._wrong:
            self._actions.report(self._fetched, self._wrong)
            self._fetched, self._wrong = [], []

    def _try_next_source(self, sha256: str) -> None:
        """Queue a chunk for the next peer that has it, or mark the chunk as unavailable if no peer is left."""
        while peers := self._sources[sha256]:
            if (queue := self._queues.get(peers.pop(0))) is not None:
                queue.put_nowait(sha256)
                return
        self._unavailable.append(sha256)
        self._changed.set()

    async def _fetch_from(self, peer: int) -> None:
        """Fetch the chunks queued for one peer in turn; if the peer fails, reassign them to other sources."""
        queue, sha256 = self._queues[peer], ""
        try:
            while True:
                sha256 = await queue.get()
                if sha256 not in self._open:
                    continue
                self._waited_for.add(peer)
                try:
                    async with self._slots, asyncio.timeout(self._timeout):
                        content = await self._actions.fetch(peer, sha256)
                except ChunkNotHeld:
                    self._waited_for.discard(peer)
                    self._try_next_source(sha256)
                    continue
                if not content:
                    queue.put_nowait(sha256)
                    await asyncio.sleep(_PAUSE)
                    continue
                self._waited_for.discard(peer)
                if sha256 in self._partial.missing:
                    self._partial.add(sha256, memoryview(content))
                    self._fetched.append(sha256)
                    self.chunk_arrived(sha256)
                    self._actions.on_chunk()
        except MalformedMessage:
            self._wrong.append(peer)
        except (PeerFailed, TimeoutError, OSError):
            pass
        del self._queues[peer]
        self._actions.suspend(peer)
        self._try_next_source(sha256)
        while not queue.empty():
            self._try_next_source(queue.get_nowait())
