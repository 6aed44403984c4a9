"""The packets of `quorate.programs._rounds` on a gRPC stream of a federation's port.

A worker opens its stream with the port's `Hello`, and with `Joining`. The server answers with `Admitted` or `Rejected`.
Then a packet is a `Head`, followed by the bytes of its tensors in `Piece`s.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Annotated, Any

import numpy as np
import torch
from pydantic import Field, ValidationError
from torch import Tensor

from quorate.core.settings import FederationSettings
from quorate.network.frames import Count, MalformedMessage, MessageHeader, Spec, frame
from quorate.network.serialization import Blob, byte_ranges, deserialize
from quorate.programs._rounds.messages import HEADERS, Arrival, Header, Hello, Packet, dump_header

CONFIGURATION = {"own loop": "3"}
"""In place of a recipe's hashes, so that servers refuse the clients of recipes, and the loops of other revisions."""
SERVED = (CONFIGURATION, {"own loop": "2"})
"""Those that a server accepts; the workers of 0.6 lack only optional fields."""
TIMEOUTS = FederationSettings(reconnect_most=2.0)
# Pieces double, so that few calls carry a large packet, and yet one of them arrives soon on the slowest link.
_FIRST_PIECE, _LARGEST_PIECE = 1 << 16, 1 << 20
_SLACK = 1 << 20  # bytes that a packet of a tiny model may need for scales and alignment


class Joining(MessageHeader):
    """A worker's description of its training, as a `Setup`, and its state."""

    kind = "joining"
    setup: dict[str, Any]
    hello: Hello


class Enrolment(MessageHeader):
    """In place of `Joining`, from a process that has a shared secret: its certificate signing request."""

    kind = "enrol"
    request: Annotated[str, Field(max_length=4096)]
    host: Annotated[str, Field(max_length=255)]


class Enrolled(MessageHeader):
    """The identity with which that process connects from now on."""

    kind = "enrolled"
    number: Count
    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,40}$")]
    certificate: Annotated[str, Field(max_length=1 << 14)]


class Admitted(MessageHeader):
    """The server's notice that a worker takes part."""

    kind = "admitted"
    federation: Annotated[str, Field(max_length=200)]


class Rejected(MessageHeader):
    """The server's last message on a stream; `is_final`: the worker must not reconnect."""

    kind = "rejected"
    why: Annotated[str, Field(max_length=2000)]
    hint: Annotated[str, Field(max_length=2000)] = ""
    is_final: bool


class Alive(MessageHeader):
    """A heartbeat of a worker that has nothing else to send."""

    kind = "alive"


class Head(MessageHeader):
    """The header of a packet, and the shapes of its tensors."""

    kind = "head"
    header: dict[str, Any]
    tensors: tuple[Spec, ...]


class Piece(MessageHeader):
    """The next bytes of a packet's tensors."""

    kind = "bytes"


def iterate_frames(packet: Packet) -> Iterator[bytes]:
    """Yield the frames of a packet; its tensors are copied only piece by piece."""
    blob = Blob(packet.tensors, _LARGEST_PIECE)
    yield frame(Head(header=dump_header(packet.header), tensors=blob.specs))
    start = 0
    size = _FIRST_PIECE
    while start < blob.bytes:
        stop = min(blob.bytes, start + size)
        yield frame(Piece(), *blob.pieces(start, stop))
        start = stop
        size = min(2 * size, _LARGEST_PIECE)


async def write_packets(
    queue: asyncio.Queue[Packet], write: Callable[[bytes], Awaitable[None]], heartbeat: float | None = None
) -> None:
    """Write the packets of a queue until this is cancelled, and a heartbeat after so many idle seconds."""
    while True:
        try:
            async with asyncio.timeout(heartbeat):
                packet = await queue.get()
        except TimeoutError:
            await write(frame(Alive()))
            continue
        for data in iterate_frames(packet):
            await write(data)
        del packet  # it may be as large as the model


@dataclass
class _Partial:
    header: Header
    specs: tuple[Spec, ...]
    content: Tensor
    began: float
    received: int = 0


class PacketReader:
    """Assembles packets from the frames of one stream.

    Args:
        model_bytes: The size of the whole model. A sparse codec with wide indices may send up to three times as much.
    """

    def __init__(self, model_bytes: int) -> None:
        self._most_bytes = 3 * model_bytes + _SLACK
        self._partial: _Partial | None = None

    @property
    def header(self) -> Header | None:
        """That of the packet whose tensors are arriving."""
        return None if self._partial is None else self._partial.header

    @property
    def began(self) -> float | None:
        """When that header has arrived."""
        return None if self._partial is None else self._partial.began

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
        if stop < len(partial.content):
            return None
        self._partial = None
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
        return _Partial(header, head.tensors, torch.empty(size, dtype=torch.uint8, device="cpu"), now)
