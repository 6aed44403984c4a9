"""A connection that outlasts its streams: messages arrive once and in order, also after a reconnection."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from quorate.engines.grpc.relay.protocol import Acknowledgement
from quorate.network.frames import MalformedMessage, frame

_MESSAGES, _BYTES = 32, 1 << 20  # received since the last acknowledgement, after which another one is due


class Session:
    """One side of a reliable connection, which buffers sent messages until the other side acknowledges them."""

    def __init__(self) -> None:
        """Create one side of a reliable connection, with no stream and no unacknowledged messages yet."""
        self._kept: deque[bytes] = deque()
        self._acknowledged, self.received = 0, 0
        self._write: Callable[[bytes], None] | None = None
        self._new, self._new_bytes = 0, 0

    def send(self, data: bytes) -> None:
        """Send a message, now or after the next reconnection."""
        self._kept.append(data)
        if self._write is not None:
            self._write(data)

    def connect(self, write: Callable[[bytes], None], received: int) -> None:
        """Switch to a new stream, and resend the messages that the other side has not received.

        Args:
            write: sends bytes over the stream, without waiting.
            received: the number of messages that the other side has received.

        Raises:
            MalformedMessage: if `received` exceeds the messages sent, or is below an earlier acknowledgement.
        """
        self.acknowledge(received)
        self._write = write
        for data in self._kept:
            write(data)

    def disconnect(self) -> None:
        """Detach from the stream; messages are buffered until the next `connect`."""
        self._write = None

    def acknowledge(self, received: int) -> None:
        """Drop the buffered messages that the other side has acknowledged; see `connect`."""
        if not self._acknowledged <= received <= self._acknowledged + len(self._kept):
            raise MalformedMessage(f"an acknowledgement of {received} messages, which is out of range")
        for _ in range(received - self._acknowledged):
            self._kept.popleft()
        self._acknowledged = received

    @property
    def delivered(self) -> bool:
        """Whether the other side has acknowledged all that was sent."""
        return not self._kept

    def count_received(self, size: int, last: bool = False) -> None:
        """Count a received message of `size` bytes; acknowledgements are batched, or sent at once if `last` is set."""
        self.received += 1
        self._new, self._new_bytes = self._new + 1, self._new_bytes + size
        if last or self._new >= _MESSAGES or self._new_bytes >= _BYTES:
            self.send_acknowledgement()

    def send_acknowledgement(self) -> None:
        """Send the number of messages received so far; a repeated acknowledgement also serves as a heartbeat."""
        if self._write is not None:
            self._new, self._new_bytes = 0, 0
            self._write(frame(Acknowledgement(received=self.received)))
