"""Routes messages between ranks through the server, which buffers no more than each sender's window."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from math import prod

from quorate.engines.grpc.relay.endpoint import Endpoint
from quorate.engines.grpc.relay.members import Member
from quorate.engines.grpc.relay.protocol import WINDOW, Credit, Envelope, Part, window_cost
from quorate.engines.trace import Trace
from quorate.network.frames import MalformedMessage, MessageHeader, Spec, frame
from quorate.network.serialization import byte_ranges

_HEADER_BYTES = 1 << 14  # at most; they don't count against the window
_MOST_ENTRIES = 1 << 48  # of a tensor


class Router:
    """Forwards messages between ranks, and enforces their flow-control windows.

    Args:
        members: the clients, by number.
        trace: counts the bytes of tensors.
        chunk: chunk size in bytes.
        now: returns the run's time in seconds.
    """

    def __init__(self, members: Sequence[Member], trace: Trace, chunk: int, now: Callable[[], float]) -> None:
        self._members, self._trace, self._now = members, trace, now
        self._window = WINDOW * chunk
        self._under_way: defaultdict[tuple[int, int], int] = defaultdict(int)  # bytes, by source and destination
        self.endpoint: Endpoint | None = None
        """The endpoint of the server's own rank, the last; None if the server runs no rank."""

    def relay(self, src: int, header: Envelope | Part | Credit, content: memoryview, data: bytes) -> None:
        """Validate a client's message, and forward it to its destination rank.

        Args:
            data: header and content as they have arrived.

        Raises:
            MalformedMessage: if it names another sender or no receiver, or its sender may not send so much.
        """
        dst, clients = header.dst, len(self._members)
        if len(data) - len(content) > _HEADER_BYTES:
            raise MalformedMessage(f"a header of {len(data) - len(content)} bytes")
        if header.src != src or dst == src or dst >= clients + (self.endpoint is not None):
            raise MalformedMessage("a message with a wrong address")
        if isinstance(header, Envelope):
            self._trace_message(header)
        if dst == clients:
            assert self.endpoint is not None
            self.endpoint.handle_frame(header, content)
            return
        if isinstance(header, Credit):
            self._under_way[dst, src] -= header.bytes
        else:
            self._under_way[src, dst] += window_cost(content)
        if self._under_way[dst, src] < 0 or self._under_way[src, dst] > self._window:
            raise MalformedMessage("more data than it had credit for")
        if not self._members[dst].gone:
            self._members[dst].session.send(data)

    def send(self, dst: int, header: MessageHeader, content: bytes) -> None:
        """Send a client a message from the server's own rank."""
        if isinstance(header, Envelope):
            self._trace_message(header)
        if not self._members[dst].gone:
            self._members[dst].session.send(frame(header, content))

    def _trace_message(self, header: Envelope) -> None:
        """Record a message's tensor bytes in the trace."""
        now = self._now()
        self._trace.record_send(header.src, header.dst, _tensor_bytes(header.tensors), now, now)


def _tensor_bytes(spec: Spec) -> int:
    """Return the bytes of a message's tensors.

    Raises:
        MalformedMessage: if it declares impossible ones.
    """
    try:
        if any(prod(shape) > _MOST_ENTRIES for _, shape in spec.tensors):
            raise ValueError
        return sum(count for _, count in byte_ranges([spec])[0][0])
    except (LookupError, ValueError) as error:
        raise MalformedMessage("a message that declares invalid tensors") from error
