"""Encoding of a message between two real workers: a header, which also holds small tensors, and payloads for the rest.

A large tensor is a payload of its own and is copied on neither side. The receiver knows the sizes of the payloads in
advance, or, for a ragged message, from its header. Payloads of ragged messages are received into buffers whose sizes
are powers of two, so that the buffer of one message usually fits the next.

The header also announces the sizes of these buffers, for a receiver whose program does not expect the message yet.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.messages import RAGGED_BYTES, RAGGED_TENSORS, Message, Ragged, describe_message

_NUMBERS = struct.Struct(f"<{2 + RAGGED_TENSORS}q")  # tag, type signature, and the rows of each tensor if ragged
_HEADER_CAPACITY = 192  # bytes of tensors
_SIZES_AT = _NUMBERS.size + _HEADER_CAPACITY  # where the number of payloads stands, and then the size of each buffer
_SIZES = 500  # payloads whose sizes a header has room for
_LARGE = 1 << 15  # bytes from which a tensor is a payload of its own
_CACHED = 1024  # framings

Shapes = tuple[tuple[torch.dtype, torch.Size], ...]


class Payload(NamedTuple):
    """Tensors of a message that are sent together after its header.

    Args:
        indices: positions of these tensors in the message.
        size: bytes that are sent.
        buffer_size: bytes of the receiver's buffer.
    """

    indices: tuple[int, ...]
    size: int
    buffer_size: int


class Framing(NamedTuple):
    """The division of a message's tensors between its header and its payloads.

    Args:
        in_header: indices of the tensors that the header holds.
        payloads: the payloads that hold all other tensors.
    """

    in_header: tuple[int, ...]
    payloads: tuple[Payload, ...]


class Header:
    """The header of a message, in memory that gloo may write to.

    Args:
        payloads: number of payload sizes to reserve room for; a header for receiving needs the default.
    """

    def __init__(self, payloads: int = _SIZES) -> None:
        """Allocate a zeroed message header with room for `payloads` sizes, and a uint8 tensor view of it."""
        self._bytes = bytearray(_SIZES_AT + 8 * (1 + payloads))
        self.tensor = torch.frombuffer(self._bytes, dtype=torch.uint8)
        self.content = memoryview(self._bytes)[_NUMBERS.size : _SIZES_AT]

    @property
    def numbers(self) -> tuple[int, ...]:
        """Tag and type signature, then the numbers of rows."""
        return _NUMBERS.unpack_from(self._bytes)

    @property
    def buffer_sizes(self) -> tuple[int, ...] | None:
        """The bytes of the receiver's buffer for each payload; None if there are too many payloads to announce."""
        (count,) = struct.unpack_from("<q", self._bytes, _SIZES_AT)
        return struct.unpack_from(f"<{count}q", self._bytes, _SIZES_AT + 8) if 0 <= count <= _SIZES else None

    def write(self, tag: int, signature: int = 0, rows: Sequence[int] = (), buffer_sizes: Sequence[int] = ()) -> None:
        """Write the header's metadata: tag, type signature, numbers of rows and buffer sizes, but not the tensors."""
        _NUMBERS.pack_into(self._bytes, 0, tag, signature, *rows, *[0] * (RAGGED_TENSORS - len(rows)))
        announced = buffer_sizes if len(buffer_sizes) <= _SIZES else ()
        struct.pack_into(f"<{1 + len(announced)}q", self._bytes, _SIZES_AT, len(buffer_sizes), *announced)


def message_shapes(message: Message) -> Shapes:
    """Return the dtype and shape of each tensor of a message."""
    return tuple((tensor.dtype, tensor.shape) for tensor in message)


def compute_framing(shapes: Shapes, *, ragged: bool) -> Framing:
    """Decide which tensors of a message with these dtypes and shapes go into the header, and which into payloads."""
    sizes = [_size_in_bytes(*each) for each in shapes]
    small = tuple(index for index, size in enumerate(sizes) if size < _LARGE)
    groups: list[tuple[int, ...]] = [(index,) for index, size in enumerate(sizes) if size >= _LARGE]
    if sum(sizes[index] for index in small) > _HEADER_CAPACITY:
        groups, small = [small, *groups], ()
    payloads = []
    for indices in groups:
        size = sum(sizes[index] for index in indices)
        payloads.append(Payload(indices, size, 1 << (size - 1).bit_length() if ragged else size))
    return Framing(small, tuple(payloads))


@lru_cache(_CACHED)
def fixed_framing(shapes: Shapes) -> Framing:
    """Return the framing of messages that are not ragged."""
    return compute_framing(shapes, ragged=False)


def _size_in_bytes(dtype: torch.dtype, shape: torch.Size) -> int:
    return dtype.itemsize * shape.numel()


def encode(message: Message, tag: int, signature: int) -> tuple[Header, list[tuple[Payload, Tensor]]]:
    """Return a message's header and the bytes of its payloads, which may share the message's memory."""
    shapes, ragged = message_shapes(message), isinstance(message, Ragged)
    in_header, payloads = compute_framing(shapes, ragged=True) if ragged else fixed_framing(shapes)
    header = Header(min(len(payloads), _SIZES))
    rows = [len(tensor) for tensor in message] if ragged else ()
    header.write(tag, signature, rows, [payload.buffer_size for payload in payloads])
    offset = 0
    for index in in_header:
        content = _as_byte_tensor(message[index]).numpy().data
        header.content[offset : offset + len(content)] = content
        offset += len(content)
    encoded = []
    for payload in payloads:
        pieces = [_as_byte_tensor(message[index]) for index in payload.indices]
        encoded.append((payload, pieces[0] if len(pieces) == 1 else torch.cat(pieces)))
    return header, encoded


def _as_byte_tensor(tensor: Tensor) -> Tensor:
    """Return a tensor's raw bytes as a flat uint8 tensor, copying only if it is not contiguous."""
    return tensor.detach().contiguous().reshape(-1).view(torch.uint8)


def decode(
    header: Header, received: Iterable[tuple[Payload, Tensor]], in_header: tuple[int, ...], shapes: Shapes
) -> list[Tensor]:
    """Decode a message's tensors from its header and payloads; large tensors share their payload's memory.

    Args:
        received: payloads with their buffers, which may be longer than what was sent.
        in_header: indices of the tensors that the header holds.
        shapes: dtype and shape of each tensor of the message.
    """
    tensors = [torch.Tensor()] * len(shapes)
    _copy_out(tensors, in_header, header.content, shapes)
    for payload, buffer in received:
        if len(payload.indices) == 1:
            dtype, shape = shapes[payload.indices[0]]
            tensors[payload.indices[0]] = buffer[: payload.size].view(dtype).view(shape)
        else:
            _copy_out(tensors, payload.indices, buffer.numpy().data, shapes)
    return tensors


def _copy_out(tensors: list[Tensor], indices: tuple[int, ...], content: memoryview, shapes: Shapes) -> None:
    """Copy the tensors with the given indices out of consecutive bytes of `content`, into the list `tensors`."""
    offset = 0
    for index in indices:
        dtype, shape = shapes[index]
        size = _size_in_bytes(dtype, shape)
        if size:
            tensors[index] = torch.frombuffer(bytearray(content[offset : offset + size]), dtype=dtype).view(shape)
        else:
            tensors[index] = torch.empty(shape, dtype=dtype, device="cpu")
        offset += size


def announced_framing(rows: Sequence[int], like: Message, src: int) -> tuple[Shapes, Framing]:
    """Return the shapes and the framing of a message that a header announces.

    Args:
        rows: the numbers of rows in the header, which count only if the message is ragged.
        like: the message that is expected.

    Raises:
        QuorateError: if the numbers of rows are invalid or above the limits.
    """
    shapes = message_shapes(like)
    if not isinstance(like, Ragged):
        return shapes, fixed_framing(shapes)
    rows = rows[: len(like)]
    if not all(0 <= count <= RAGGED_BYTES for count in rows):
        raise QuorateError(f"rank {src} sent {describe_message(like)} with an invalid number of rows: {rows}")
    if not within_limits(rows, like):
        raise too_many_rows(src, rows, like)
    shapes = tuple((dtype, torch.Size((count, *shape[1:]))) for count, (dtype, shape) in zip(rows, shapes, strict=True))
    if sum(_size_in_bytes(*each) for each in shapes) > RAGGED_BYTES:
        raise QuorateError(f"rank {src} sent {describe_message(like)} with {rows} rows, over {RAGGED_BYTES} bytes")
    return shapes, compute_framing(shapes, ragged=True)


def template(like: Message, other: Message | None = None) -> Message:
    """Return meta tensors with a message's dtypes and shapes.

    Args:
        other: the template of another ragged message; the larger limit of rows is then taken for each tensor.
    """
    if not isinstance(like, Ragged):
        return tuple(tensor.to("meta") for tensor in like)
    limits = [len(tensor) for tensor in like]
    if other is not None:
        limits = [max(a, len(b)) if a and len(b) else 0 for a, b in zip(limits, other, strict=True)]
    return Ragged(
        torch.empty((rows, *tensor.shape[1:]), dtype=tensor.dtype, device="meta")
        for rows, tensor in zip(limits, like, strict=True)
    )


def covers(known: Message, like: Message) -> bool:
    """Return whether template `known` accepts every message that `like`, of the same type signature, accepts."""
    if not isinstance(known, Ragged):
        return True
    return all(not len(a) or 0 < len(b) <= len(a) for a, b in zip(known, like, strict=True))


def within_limits(rows: Sequence[int], like: Message) -> bool:
    """Return whether a ragged message has no more rows than a template allows; 0 rows there mean no limit."""
    return all(not len(tensor) or count <= len(tensor) for count, tensor in zip(rows, like, strict=False))


def require_expected(src: int, message: Message, like: Message) -> None:
    """Raise if a message's dtypes or shapes are not the expected ones, or it has too many rows.

    Raises:
        QuorateError: naming the sender, and the expected message.
    """
    ragged, received, expected = isinstance(like, Ragged), message_shapes(message), message_shapes(like)
    if ragged is not isinstance(message, Ragged) or len(received) != len(expected):
        raise unexpected_message(src, message, like)
    first = 1 if ragged else 0  # the first dimension that must agree
    for (dtype, shape), (expected_dtype, expected_shape) in zip(received, expected, strict=True):
        if dtype != expected_dtype or shape[first:] != expected_shape[first:]:
            raise unexpected_message(src, message, like)
    if ragged and not within_limits([len(tensor) for tensor in message], like):
        raise too_many_rows(src, [len(tensor) for tensor in message], like)


def unexpected_message(src: int, message: Message | None, like: Message) -> QuorateError:
    """Build the error for a message with unexpected dtypes or shapes; `message` is None if only its header is known."""
    received = "other shapes or dtypes" if message is None else describe_message(message)
    return QuorateError(f"expected {describe_message(like)} from rank {src}, but received {received}")


def too_many_rows(src: int, rows: Sequence[int], like: Message) -> QuorateError:
    """Return the error for a ragged message that has too many rows."""
    limits = [len(tensor) for tensor in like]
    return QuorateError(
        f"rank {src} sent {describe_message(like)} with {list(rows)} rows, but at most {limits} are expected"
    )
