"""Message frames: a JSON header that is validated when it is read, followed by raw bytes."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Annotated, ClassVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from quorate.core.errors import RunError

HEADER_BYTES = 1 << 20
"""The maximum size in bytes of a header that is read."""
MAX_CHUNK = 1 << 26
"""The maximum number of bytes of tensor data in one message."""

_LENGTH = struct.Struct("<I")

Id = Annotated[str, Field(pattern="^[0-9a-f]{32}$")]
Digest = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
Name = Annotated[str, Field(max_length=200)]
Count = Annotated[int, Field(ge=0, lt=1 << 53)]
MOST_NUMBERS = 64
Numbers = Annotated[dict[Name, float], Field(max_length=MOST_NUMBERS)]


class MalformedMessage(RunError):
    """The other side has sent an invalid message; `problem` is a noun phrase that completes "it has sent ..."."""


class Spec(BaseModel):
    """The schema of a message of tensors: its name, and their dtypes and shapes."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: Name
    ragged: bool
    tensors: Annotated[tuple[tuple[Name, Annotated[tuple[Count, ...], Field(max_length=8)]], ...], Field(max_length=16)]


Specs = Annotated[tuple[Spec, ...], Field(max_length=64)]


class MessageHeader(BaseModel):
    """Base class of message headers; `kind` and the field names are part of the wire format."""

    model_config = ConfigDict(extra="forbid", frozen=True, ser_json_inf_nan="constants")
    kind: ClassVar[str]


def frame(header: MessageHeader, *content: bytes | memoryview) -> bytes:
    """Serialize a message.

    The result holds the length of kind and header (4 bytes), the kind (8 bytes), the JSON header and the content.
    """
    text = header.kind.encode().ljust(8) + header.model_dump_json().encode()
    return b"".join((_LENGTH.pack(len(text)), text, *content))


def unframe(data: bytes, expected: Sequence[type[MessageHeader]]) -> tuple[MessageHeader, memoryview]:
    """Parse and validate a serialized message; return its header and the payload bytes after it.

    Raises:
        MalformedMessage: if it is of no expected kind, or invalid.
    """
    view = memoryview(data)
    length = _LENGTH.unpack_from(view)[0] if len(view) >= _LENGTH.size + 8 else 0
    stop = _LENGTH.size + length
    if not 8 <= length <= HEADER_BYTES or stop > len(view):
        raise MalformedMessage(f"{len(view)} bytes that are not a message")
    kind = bytes(view[_LENGTH.size : _LENGTH.size + 8]).rstrip().decode("ascii", "replace")
    for header in expected:
        if header.kind == kind:
            try:
                return header.model_validate_json(bytes(view[_LENGTH.size + 8 : stop])), view[stop:]
            except ValidationError as error:
                first = error.errors()[0]
                field = ".".join(str(part) for part in first["loc"][:4])[:80]
                raise MalformedMessage(f"an invalid message `{kind}`: `{field}`: {first['msg'][:80]}") from error
    raise MalformedMessage(f"an unexpected message of kind {kind!r}")
