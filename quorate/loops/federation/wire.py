"""The packets of `quorate.programs.rounds` on a gRPC stream of a federation's port.

A worker opens its stream with a `greeting`, and with `Joining`. The server answers with `Admitted` or `Rejected`.
Then a packet is a `Head`, followed by the bytes of its tensors in `Piece`s.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Any, NamedTuple

import numpy as np
import torch
from pydantic import BaseModel, ConfigDict, Field, ValidationError
from torch import Tensor

from quorate.core.settings import FederationSettings
from quorate.loops.federation.spool import Spool
from quorate.network.frames import Count, MalformedMessage, MessageHeader, Spec, frame
from quorate.network.serialization import Blob, byte_ranges, deserialize
from quorate.programs.rounds.messages import HEADERS, Arrival, Header, Hello, Packet, dump_header

TIMEOUTS = FederationSettings(reconnect_most=2.0)
# Pieces double, so that few calls carry a large packet, and yet one of them arrives soon on the slowest link.
_FIRST_PIECE, _LARGEST_PIECE = 1 << 16, 1 << 20
_SLACK = 1 << 20  # bytes that a packet of a tiny model may need for scales and alignment


class RunClaim(BaseModel):
    """The run to which a worker belongs.

    Args:
        name: The name of its folder.
        folder: What the last server that has admitted the worker has given it; "" if none has. See `RunIdentity`.
        is_stopped: Whether an operator has stopped that server.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: Annotated[str, Field(max_length=1024)]
    folder: Annotated[str, Field(max_length=64)] = ""
    is_stopped: bool = False


class Position(NamedTuple):
    """The whole packets that have arrived, and the bytes of the next one; None before its head."""

    packets: Count
    bytes: Count | None


class Joining(MessageHeader):
    """A worker's description of its training, as a `Setup`, and its state.

    Args:
        number: The client's number with which it trains, if a shared secret has given that.
        session: The number of its last session, which it can continue at `position`.
    """

    kind = "joining"
    setup: dict[str, Any]
    hello: Hello
    run: RunClaim | None = None
    number: Count | None = None
    session: Count = 0
    position: Position = Position(0, None)


class Enrolment(MessageHeader):
    """In place of `Joining`, from a process that has a shared secret: its certificate signing request."""

    kind = "enrol"
    request: Annotated[str, Field(max_length=4096)]
    host: Annotated[str, Field(max_length=255)]


class Enrolled(MessageHeader):
    """The identity with which that process connects from now on; a member with a new place gets it, too."""

    kind = "enrolled"
    number: Count
    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,40}$")]
    certificate: Annotated[str, Field(max_length=1 << 14)]


class Admitted(MessageHeader):
    """The server's notice that a worker takes part.

    Args:
        position: Where its last session continues; None if a new one begins.
        warning: How it differs from the other workers.
        differs_only_in_rates: Whether that concerns nothing but its learning rates.
    """

    kind = "admitted"
    federation: Annotated[str, Field(max_length=200)]
    run: RunClaim
    session: Count
    position: Position | None = None
    warning: Annotated[str, Field(max_length=2000)] = ""
    differs_only_in_rates: bool = False


class Released(MessageHeader):
    """The answer to a worker's farewell: the server has all of its packets, and the run's model."""

    kind = "released"


class Stopping(MessageHeader):
    """The last message of a server that its operator has stopped."""

    kind = "stopping"


class Rejected(MessageHeader):
    """The server's last message on a stream; `is_final`: the worker must not reconnect.

    No release may change it, since it also refuses workers of another protocol.
    """

    kind = "rejected"
    why: Annotated[str, Field(max_length=2000)]
    hint: Annotated[str, Field(max_length=2000)] = ""
    is_final: bool


class Alive(MessageHeader):
    """A heartbeat, with the number of the session's packets that have arrived."""

    kind = "alive"
    packets: Count = 0


class Head(MessageHeader):
    """The header of a packet, and the shapes of its tensors."""

    kind = "head"
    header: dict[str, Any]
    tensors: tuple[Spec, ...]


class Piece(MessageHeader):
    """The next bytes of a packet's tensors."""

    kind = "bytes"


def iterate_frames(packet: Packet, start: int | None = None) -> Iterator[bytes]:
    """Yield the frames of a packet, or those from the byte `start` on; its tensors are copied only piece by piece."""
    blob = Blob(packet.tensors, _LARGEST_PIECE)
    if start is None:
        yield frame(Head(header=dump_header(packet.header), tensors=blob.specs))
        start = 0
    size = _FIRST_PIECE
    while start < blob.bytes:
        stop = min(blob.bytes, start + size)
        yield frame(Piece(), *blob.pieces(start, stop))
        start = stop
        size = min(2 * size, _LARGEST_PIECE)


@dataclass
class _Partial:
    header: Header
    specs: tuple[Spec, ...]
    content: Tensor
    began: float
    received: int = 0


class PacketReader:
    """Assembles packets from the frames of one session.

    Args:
        model_bytes: The size of the whole model. A sparse codec with wide indices may send up to three times as much.
        spool: Holds the packets; None if they are in memory.
    """

    def __init__(self, model_bytes: int, spool: Spool | None = None) -> None:
        self._spool = spool
        self._most_bytes = 3 * model_bytes + _SLACK
        self._partial: _Partial | None = None
        self._packets = 0

    @property
    def header(self) -> Header | None:
        """That of the packet whose tensors are arriving."""
        return None if self._partial is None else self._partial.header

    @property
    def size(self) -> int:
        """The bytes of that packet; 0 if there is none."""
        return 0 if self._partial is None else len(self._partial.content)

    @property
    def position(self) -> Position:
        """What has arrived."""
        return Position(self._packets, None if self._partial is None else self._partial.received)

    def skip_outage(self, seconds: float) -> None:
        """Leave some seconds out of the packet's time, from which the link's rate is estimated."""
        if self._partial is not None:
            self._partial.began = min(time.monotonic(), self._partial.began + seconds)

    def add(self, message: MessageHeader, content: memoryview) -> Arrival | None:
        """Take a `Head` or a `Piece`; return the packet if it is complete, or raise `MalformedMessage`."""
        now = time.monotonic()
        if isinstance(message, Head) != (self._partial is None):
            raise MalformedMessage("the parts of a packet in the wrong order")
        if isinstance(message, Head):
            self._partial = self._begin(message, now)
        partial = self._partial
        assert partial is not None
        stop = partial.received + len(content)
        if stop > len(partial.content):
            raise MalformedMessage(f"more than the {len(partial.content)} bytes of a packet")
        partial.content.numpy()[partial.received : stop] = np.frombuffer(content, np.uint8)
        partial.received = stop
        if self._spool is not None:
            self._spool.release()
        if stop < len(partial.content):
            return None
        self._partial = None
        self._packets += 1
        return Arrival(Packet(partial.header, deserialize(partial.specs, partial.content)), now, now - partial.began)

    def _begin(self, head: Head, now: float) -> _Partial:
        try:
            header = HEADERS.validate_python(head.header)
            shapes = (shape for spec in head.tensors for _, shape in spec.tensors)
            is_plausible = all(math.prod(max(1, each) for each in shape) <= self._most_bytes for shape in shapes)
            size = byte_ranges(head.tensors)[1] if is_plausible else self._most_bytes + 1
        except ValidationError as error:
            first = error.errors()[0]
            raise MalformedMessage(f"an invalid header: {first['loc'][-1:]}: {first['msg']}"[:200]) from error
        except KeyError as error:
            raise MalformedMessage("a tensor of an unknown dtype") from error
        if size > self._most_bytes:
            raise MalformedMessage(f"a packet of over {self._most_bytes} bytes")
        if self._spool is not None:
            return _Partial(header, head.tensors, self._spool.allocate(size), now)
        return _Partial(header, head.tensors, torch.empty(size, dtype=torch.uint8, device="cpu"), now)
