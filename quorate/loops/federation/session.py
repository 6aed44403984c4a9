"""One end of the ordered packets between a worker and its server, which can continue on another stream.

Each end keeps a packet until the other one has confirmed it. After a break, both say how many bytes they have. So a
model arrives even if no connection lasts as long as its transfer.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

from quorate.loops.federation.spool import Spool
from quorate.loops.federation.wire import TIMEOUTS, Alive, PacketReader, Position, iterate_frames
from quorate.network.frames import MessageHeader, frame
from quorate.programs.rounds.messages import Arrival, Packet

_HEADER_BYTES = 1 << 13  # that a packet is taken to occupy besides its tensors
_CONFIRMED_BYTES = 1 << 20  # after which a confirmation leaves at once
_MOST_IN_FLIGHT = 1 << 26  # bytes; no network holds more, so earlier packets have arrived
_ALWAYS_LARGE = 1 << 24
_LARGE_SHARE = 1 / 8  # of the model


class Session:
    """The packets in both directions; all calls must come from one event loop.

    Args:
        number: The server's random number for it.
        model_bytes: See `PacketReader`.
        heartbeat: The idle seconds after which to send one.
        spool: Holds the large packets of both directions; None if they are in memory.
    """

    def __init__(self, number: int, model_bytes: int, heartbeat: float, spool: Spool | None = None) -> None:
        self.number = number
        self.reader = PacketReader(model_bytes, spool)
        self._spool = spool
        self._heartbeat = heartbeat
        self._large = max(_CONFIRMED_BYTES, min(_ALWAYS_LARGE, _LARGE_SHARE * model_bytes))
        self._unsent: deque[Packet] = deque()
        self._start: int | None = None  # of the first of these
        self._unconfirmed: deque[tuple[Packet, int]] = deque()  # whose sending has begun, with their sizes
        self._unconfirmed_bytes = 0
        self._confirmed = 0
        self._owed = 0  # the bytes that have arrived since the last confirmation
        self._changed = asyncio.Event()
        self._last_frame = time.monotonic()
        self._longest_gap = 0.0  # between two frames of the packet that arrives

    @property
    def has_large_transfer(self) -> bool:
        """Whether a packet is on its way for whose rest it is worth waiting after a break."""
        sizes = [self.reader.size, *(size for _, size in self._unconfirmed)]
        return self._start is not None or max(sizes) >= self._large

    @property
    def patience(self) -> float:
        """The seconds without a frame after which the stream counts as broken."""
        if self.reader.header is None:
            return 2 * TIMEOUTS.keepalive
        return max(TIMEOUTS.stall, 8 * self._longest_gap)  # the next piece may be twice as large

    def put(self, packet: Packet) -> None:
        """Queue a packet."""
        self._unsent.append(packet)
        self._changed.set()

    def read(self, message: MessageHeader, content: memoryview) -> Arrival | None:
        """Take an `Alive`, a `Head` or a `Piece`; see `PacketReader.add`."""
        now = time.monotonic()
        self._longest_gap = 0.0 if self.reader.header is None else max(self._longest_gap, now - self._last_frame)
        self._last_frame = now
        if isinstance(message, Alive):
            self._confirm(message.packets)
            return None
        size = self.reader.size
        arrival = self.reader.add(message, content)
        if arrival is not None:
            self._owed += size + _HEADER_BYTES
            if self._owed >= _CONFIRMED_BYTES:
                self._changed.set()
        return arrival

    def resume(self, position: Position) -> bool:
        """Prepare to `write` from the other end's position on; return False if those packets are gone."""
        if not 0 <= position.packets - self._confirmed <= len(self._unconfirmed):
            return False
        self._confirm(position.packets)
        self._unsent.extendleft(packet for packet, _ in reversed(self._unconfirmed))
        self._unconfirmed.clear()
        self._unconfirmed_bytes = 0
        self._start = position.bytes
        self.reader.skip_outage(time.monotonic() - self._last_frame)
        self._last_frame = time.monotonic()
        return True

    async def write(self, send: Callable[[bytes], Awaitable[None]], count: Callable[[int], object] = int) -> None:
        """Send frames until this is cancelled; `count` gets the size of each one that is a part of a packet."""
        while True:
            is_idle = not await self._wait()
            if is_idle or self._owed >= _CONFIRMED_BYTES:
                self._owed = 0
                await send(frame(Alive(packets=self.reader.position.packets)))
            if self._unsent:
                await self._write_packet(send, count)

    async def _wait(self) -> bool:
        """Wait until there is something to send; return False if a heartbeat is due before."""
        with suppress(TimeoutError):
            if not self._unsent:
                async with asyncio.timeout(self._heartbeat):
                    await self._changed.wait()
            self._changed.clear()
            return True
        return False

    async def _write_packet(self, send: Callable[[bytes], Awaitable[None]], count: Callable[[int], object]) -> None:
        packet = self._unsent.popleft()
        size = packet.count_bytes() + _HEADER_BYTES
        self._unconfirmed.append((packet, size))
        self._unconfirmed_bytes += size
        start = self._start
        self._start = None
        for data in iterate_frames(packet, start):
            await send(data)
            count(len(data))
            if self._spool is not None:
                self._spool.release()
        while self._unconfirmed and self._unconfirmed_bytes - self._unconfirmed[0][1] > _MOST_IN_FLIGHT:
            self._confirm(self._confirmed + 1)

    def _confirm(self, packets: int) -> None:
        while self._confirmed < packets and self._unconfirmed:
            self._unconfirmed_bytes -= self._unconfirmed.popleft()[1]
            self._confirmed += 1
