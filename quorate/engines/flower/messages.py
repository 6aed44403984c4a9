"""Messages between server and clients over Flower: a checked header in JSON, and all tensors as one array of bytes.

The layout of the array is that of `quorate/network/serialization.py`. A broadcast is one object, which Flower
stores once for all clients.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
from pydantic import ValidationError

from quorate.core.messages import Message
from quorate.core.release_rules import ReleaseRules
from quorate.engines.grpc.protocol import Greeting, Hello
from quorate.network.frames import HEADER_BYTES, Count, Id, MalformedMessage, MessageHeader, Name, Numbers, Specs
from quorate.network.serialization import byte_ranges, describe_mismatch, deserialize

_HEADER, _TENSORS, _BYTES = "quorate", "quorate.tensors", "bytes"
_RULES = "rules"


class IdentityRequest(MessageHeader):
    """The server's request to a node to identify itself."""

    kind = "greeting"
    protocol: Count


class NodeGreeting(Greeting):
    """The part of `IdentityReply` that states the node's protocol and release."""

    kind = "present"


class IdentityReply(Hello):
    """A node's identity: the number of its client, and facts about itself."""

    kind = "present"
    number: Count


class TaskHeader(MessageHeader):
    """The header of a request to a client; identical requests have the same id for all clients.

    Args:
        run: id of the run, which names the folder of the client's state.
        last: id of the last request whose reply by this client was accepted.
    """

    kind = "errand"
    id: Id
    run: Id
    last: Id | None
    round: Count
    what: Name
    numbers: Numbers
    tensors: Specs
    bytes: Count


def to_record(header: MessageHeader, content: bytes = b"", rules: ReleaseRules | None = None) -> Any:
    """Return a message as a RecordDict.

    Args:
        rules: the run's rules, which the server states in each message, since a node loads its task for each.
    """
    config = ConfigRecord({"kind": header.kind, "header": header.model_dump_json()})
    if rules is not None:
        config[_RULES] = " ".join(rules.list_names())
    if not content:
        return RecordDict({_HEADER: config})
    array = Array("uint8", (len(content),), "quorate", content)
    return RecordDict({_HEADER: config, _TENSORS: ArrayRecord({_BYTES: array})})


def read_rules(content: Any) -> ReleaseRules:
    """Return the run's rules, given a message of the server."""
    names = content.config_records.get(_HEADER, {}).get(_RULES, "")
    return ReleaseRules.from_names(str(names).split())


def read_record(content: Any, expected: Sequence[type[MessageHeader]]) -> tuple[MessageHeader, bytes]:
    """Return a message's header, and the bytes of its tensors.

    Raises:
        MalformedMessage: if it is of no expected kind, or invalid.
    """
    config = content.config_records.get(_HEADER, {})
    kind, text = config.get("kind"), config.get("header")
    matching = next((each for each in expected if each.kind == kind), None)
    if matching is None or not isinstance(text, str) or len(text) > HEADER_BYTES:
        raise MalformedMessage(f"an unexpected message of kind {str(kind)[:40]!r}")
    try:
        header = matching.model_validate_json(text)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"][:4])[:80]
        raise MalformedMessage(f"an invalid message `{kind}`: `{field}`: {first['msg'][:80]}") from error
    array = content.array_records.get(_TENSORS, {}).get(_BYTES)
    return header, b"" if array is None else bytes(array.data)


def validate_tensors(specs: Specs, declared: int, content: bytes, limits: Mapping[str, Message]) -> None:
    """Check that received tensors have shapes, dtypes and a byte count that the recipe's components can produce.

    Args:
        declared: number of bytes, from the header.
        limits: shapes and dtypes of the tensors, by name; see `mismatch`.

    Raises:
        MalformedMessage: naming the difference.
    """
    error = describe_mismatch(specs, limits)
    if error is not None:
        raise MalformedMessage(f"tensors that can't be used: {error}")
    size = byte_ranges(specs)[1]
    if not len(content) == declared == size:
        raise MalformedMessage(
            f"{len(content)} bytes of tensors, while the header declares {declared} and the shapes need {size}"
        )


def read_tensors(specs: Specs, content: bytes) -> dict[str, Message]:
    """Deserialize bytes into encoded tensors, by name."""
    held = torch.frombuffer(bytearray(content), dtype=torch.uint8) if content else torch.empty(0, dtype=torch.uint8)
    return deserialize(specs, held)


def request_id(header: TaskHeader, sha256: str) -> str:
    """Return the id of a request whose tensors have that SHA-256.

    Equal requests have equal ids, so that a request which is repeated after a crash is not processed twice.
    """
    return hashlib.sha256(f"{header.model_dump_json()}{sha256}".encode()).hexdigest()[:32]
