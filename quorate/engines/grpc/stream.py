"""The server's end of a client's gRPC stream: messages are sent in order, and chunks of a broadcast after them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import grpc

from quorate.engines.grpc.broadcast import Broadcast
from quorate.engines.grpc.protocol import Chunk, Hello, Refusal, read_hello
from quorate.network.frames import MalformedMessage, MessageHeader, frame, unframe


class StreamClosed(Exception):
    """The server has closed the stream."""


class ClientStream:
    """The server's end of one client's stream: queues outgoing messages and chunks, and reads incoming messages.

    Args:
        context: the stream's gRPC context.
        on_sent: callback that receives the size in bytes of each chunk that is sent.
    """

    def __init__(self, context: Any, on_sent: Callable[[int], None]) -> None:
        self._context, self._on_sent = context, on_sent
        self._messages: deque[bytes] = deque()
        self._chunks: deque[str] = deque()
        self._broadcast: Broadcast | None = None
        self._wake = asyncio.Event()
        self._finished = False
        self._closed: asyncio.Future[Refusal] = asyncio.get_running_loop().create_future()
        self.cached: set[str] = set()
        """The SHA-256 of the chunks that the client has."""

    def send(self, header: MessageHeader) -> None:
        """Send a message that has no bytes after its header."""
        self.send_bytes(frame(header))

    def send_bytes(self, data: bytes) -> None:
        """Send a message that is framed already."""
        self._messages.append(data)
        self._wake.set()

    def missing_chunks(self, broadcast: Broadcast) -> list[str]:
        """Return the SHA-256 of a request's chunks that the client lacks."""
        return [sha256 for sha256 in broadcast.numbers if sha256 not in self.cached]

    def held_chunks(self, broadcast: Broadcast) -> set[str]:
        """Return the SHA-256 of a request's chunks that the client has, or is being sent."""
        return broadcast.numbers.keys() & {*self.cached, *self._chunks}

    def send_request(self, broadcast: Broadcast, chunks: Iterable[str] | None = None) -> None:
        """Queue a request and the chunks that the client lacks, replacing any unsent chunks of an earlier request.

        Args:
            chunks: SHA-256 of the chunks to send now, if the client gets the rest from peers; None sends all it lacks.
        """
        self.cached &= broadcast.numbers.keys()
        self._broadcast = broadcast
        self._chunks = deque(self.missing_chunks(broadcast) if chunks is None else chunks)
        self.send(broadcast.header)

    def send_chunks(self, id: str, numbers: Sequence[int]) -> None:
        """Queue more chunks of the current request, by index, unless the client has them or they are already queued.

        Raises:
            MalformedMessage: if an index is out of range.
        """
        queued = set(self._chunks)
        self._chunks.extend(each for each in self._missing_chunk_sizes(id, numbers) if each not in queued)
        self._wake.set()

    def mark_chunks_received(self, id: str, numbers: Sequence[int]) -> int:
        """Mark chunks of the current request as received from peers, and return the total bytes of the new ones.

        Raises:
            MalformedMessage: if an index is out of range.
        """
        received = self._missing_chunk_sizes(id, numbers)
        self.cached |= received.keys()
        return sum(received.values())

    def _missing_chunk_sizes(self, id: str, numbers: Sequence[int]) -> dict[str, int]:
        """Return the sizes, by SHA-256, of the indexed chunks that the client lacks.

        The result is {} if `id` is not the current request.
        """
        if self._broadcast is None or self._broadcast.header.id != id:
            return {}
        header = self._broadcast.header
        if any(number >= len(header.chunks) for number in numbers):
            raise MalformedMessage("chunk numbers that are out of range for the request")
        sizes = {header.chunks[each]: min(header.chunk, header.bytes - each * header.chunk) for each in numbers}
        return {sha256: size for sha256, size in sizes.items() if sha256 not in self.cached}

    def cancel_request(self, id: str) -> None:
        """Send no more chunks of a request."""
        if self._broadcast is not None and self._broadcast.header.id == id:
            self._broadcast = None
            self._chunks.clear()

    def close(self, refusal: Refusal) -> None:
        """Close the stream, with `refusal` as its last message."""
        if not self._closed.done():
            self._closed.set_result(refusal)

    async def receive(self) -> bytes | None:
        """Return the client's next message; None if it has ended the stream.

        Raises:
            StreamClosed: if the server has closed the stream.
        """
        data = await self._await_unless_closed(self._context.read())
        return None if data is grpc.aio.EOF else data

    async def expect(self, kind: type[MessageHeader], seconds: float) -> MessageHeader | None:
        """Return the next message, which must be of type `kind`; None if the stream ends or the wait times out."""
        data = await self._receive_within(seconds)
        return None if data is None else unframe(data, (kind,))[0]

    async def expect_hello(self, seconds: float) -> Hello | None:
        """Return the client's first message, as `expect` does.

        Raises:
            OtherProtocol: if the client uses another protocol.
        """
        data = await self._receive_within(seconds)
        return None if data is None else read_hello(data)

    async def _receive_within(self, seconds: float) -> bytes | None:
        try:
            async with asyncio.timeout(seconds):
                return await self.receive()
        except TimeoutError:
            return None

    async def _await_unless_closed[T](self, awaitable: Awaitable[T]) -> T:
        """Await a read; raise `StreamClosed` if the server closes the stream first."""
        reading: asyncio.Future[Any] = asyncio.ensure_future(awaitable)
        try:
            await asyncio.wait([reading, self._closed], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            reading.cancel()
            raise
        if self._closed.done():
            reading.cancel()
            raise StreamClosed
        result: T = reading.result()
        return result

    async def write(self) -> None:
        """Write queued messages, then queued chunks, to the stream until it is closed."""
        with suppress(asyncio.CancelledError, grpc.RpcError, asyncio.InvalidStateError, grpc.aio.BaseError):
            while not (self._finished or self._closed.done()):
                if self._messages:
                    await self._context.write(self._messages.popleft())
                elif self._chunks and self._broadcast is not None:
                    sha256 = self._chunks.popleft()
                    if sha256 in self.cached:  # another client has sent it meanwhile
                        continue
                    await self._context.write(self._frame_chunk(self._broadcast, sha256))
                    self.cached.add(sha256)
                else:
                    self._wake.clear()
                    await self._wake.wait()

    def _frame_chunk(self, broadcast: Broadcast, sha256: str) -> bytes:
        """Return one chunk of a broadcast as a framed message, and report its size to `on_sent`."""
        content = broadcast.blob.chunk_at(broadcast.numbers[sha256])
        self._on_sent(sum(len(piece) for piece in content))
        return frame(Chunk(sha256=sha256), *content)

    async def finish(self, writer: asyncio.Task[None]) -> None:
        """Stop the writer and send the remaining messages, followed by the refusal if the server has closed the stream.

        A write in progress is completed first: gRPC would continue it after a cancellation, and refuse the next write.

        Args:
            writer: the task that runs `write`.
        """
        self._finished = True
        self._wake.set()
        completed, _ = await asyncio.wait({writer}, timeout=1)
        if not completed:
            writer.cancel()
            return
        with suppress(Exception):
            async with asyncio.timeout(1):
                await self._write_rest()

    async def _write_rest(self) -> None:
        """Write all queued messages, followed by the refusal if the stream was closed with one."""
        while self._messages:
            await self._context.write(self._messages.popleft())
        if self._closed.done():
            await self._context.write(frame(self._closed.result()))
