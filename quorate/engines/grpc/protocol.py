"""The wire protocol of a federation: each message is a checked header in JSON, followed by raw bytes.

Types and limits of a header are checked when it is read. The tensors that it declares are compared with what the
recipe's components send before memory is allocated for them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from pydantic import Field

from quorate.network.frames import MAX_CHUNK, MOST_NUMBERS, Count, Digest, Id, MessageHeader, Name, Numbers, Specs
from quorate.tasks.data.description import Description

PROTOCOL = 2
METHOD = "Talk"
SERVICE = "quorate.Federation"
NO_REQUEST = "0" * 32
"""The id in messages that belong to no request.

In `Failed` it marks the reason why the client exits; in `RequestState`, a note for the client's log. Version 0.1
ignores both.
"""
ALIVE = "f" * 32
"""The id that marks a `Failed` message as a client's heartbeat, which carries the seconds until the next one.

Servers that don't know this id ignore the message.
"""
KEEPALIVE = "keepalive"
"""The fact in `Hello` that holds the heartbeat interval, in seconds, of a client whose messages are relayed.

The client repeats its acknowledgement at this interval to show that it is alive. Clients without this fact don't.
"""
SETTING, FILE = "setting ", "file "
"""Prefixes of facts in `Hello` that are fingerprints: of a setting, and of a file of the task's code."""
LIMIT = "limit "
"""Prefix of the facts in `Hello` that are limits, which a client may set more strictly than the server's recipe."""
COLUMNS = "columns"
"""The fact in `Hello` that is a fingerprint of the names of the table's columns."""
COMPARES = f"{COLUMNS} and values"
"""The fact in `Hello` that marks a client as able to compare data; only such clients are sent `DataDescription`."""
CLASSES = f"{COLUMNS} of classes"
"""The fact in `Hello` that is a fingerprint of the names of the classes; earlier servers ignore it by its prefix."""
BASE_WEIGHTS, BASE_PREPROCESSOR = f"{COLUMNS} of base weights", f"{COLUMNS} of base preprocessor"
"""Facts in `Hello` that are fingerprints of the pretrained model's weights, and of its tokenizer or image processor."""
FROZEN = f"{COLUMNS} of frozen parameters"
"""The fact in `Hello` that is a fingerprint of the frozen parameters of a model that the task's own code builds."""
_UNTRAINED = f"{COLUMNS} of untrained weights"
"""The fact in `Hello` that is a fingerprint of the tensors in the task's `weights` that training leaves unchanged."""
BASE_REVISION = "base revision "
"""Prefix of a server fingerprint whose name ends with the base model's NAME@REVISION, for use in refusal messages."""
PROTECTED_BUFFERS = "protected buffers"
"""The fact in `Hello` with the number of words that protect each running statistic; clients before 0.3 lack it."""
HAS_SEAL = f"{COLUMNS} encrypted by SEAL"
"""The fact in `Hello` that marks a client as able to encrypt with SEAL; earlier servers ignore it by its prefix."""
ENOUGH_REPLIES = "enough others have replied"
"""The reason for dropping a secure aggregation request that other clients have answered; clients don't log it."""


class Hello(MessageHeader):
    """A client's first message: hashes of its recipe's tables, and facts about itself."""

    kind = "hello"
    protocol: Count
    configuration: Annotated[dict[Name, Name], Field(max_length=64)]
    facts: Numbers


class DataDescription(MessageHeader):
    """A per-column description of the server's test data, sent before `Welcome` to clients that declare `COMPARES`."""

    kind = "data"
    data: Description


class Compared(MessageHeader):
    """A client's reply to `DataDescription`: how its data differ, without data values; "" if they don't.

    Args:
        ends: whether the differences keep the client from taking part.
    """

    kind = "compared"
    why: Annotated[str, Field(max_length=2000)]
    ends: bool


class Welcome(MessageHeader):
    """The server's reply to `Hello`: the run, and the client's name and number."""

    kind = "welcome"
    run: Id
    federation: Name
    name: Name
    number: Count
    size: Count
    chunk: Annotated[int, Field(ge=1, le=MAX_CHUNK)]


class Ready(MessageHeader):
    """A client's state in the run: cached chunks, and the request that it is processing or has a reply to."""

    kind = "ready"
    held: Annotated[tuple[Digest, ...], Field(max_length=14_000)]
    busy: Id | None


class Refusal(MessageHeader):
    """The server's last message on a stream; `final`: the client must not reconnect."""

    kind = "refusal"
    why: str
    final: bool


class RequestHeader(MessageHeader):
    """A request to a client; the chunks of its tensors that the client lacks follow."""

    kind = "ask"
    id: Id
    round: Count
    what: Name
    numbers: Numbers
    tensors: Specs
    bytes: Count
    chunk: Annotated[int, Field(ge=1, le=MAX_CHUNK)]
    chunks: tuple[Digest, ...]


class Chunk(MessageHeader):
    """A chunk of a broadcast, identified by the SHA-256 of its bytes."""

    kind = "chunk"
    sha256: Digest


class ReplyHeader(MessageHeader):
    """A client's reply; the bytes of its tensors follow in pieces, from `start` on."""

    kind = "offer"
    id: Id
    round: Count
    what: Name
    numbers: Numbers
    tensors: Specs
    bytes: Count
    sha256: Digest
    start: Count


class Piece(MessageHeader):
    """A piece of a reply's bytes, starting at `offset`."""

    kind = "piece"
    id: Id
    offset: Count


class Failed(MessageHeader):
    """A client's report that it could not process a request or, with the id `NO_REQUEST`, of why it exits."""

    kind = "failed"
    id: Id
    why: Annotated[str, Field(max_length=2000)]


class RequestState(MessageHeader):
    """The server's state of a request: "open", its reply is expected from byte `start` on; "accepted"; or "dropped"."""

    kind = "verdict"
    id: Id
    state: Annotated[str, Field(pattern="^(open|accepted|dropped)$")]
    why: str = ""
    start: Count = 0


class End(MessageHeader):
    """The server's notice that the run is finished, with the final model's metrics."""

    kind = "end"
    measures: dict[str, float | None]


FROM_CLIENTS = (Hello, Ready, ReplyHeader, Piece, Failed)
FROM_SERVERS = (Welcome, Refusal, RequestHeader, Chunk, RequestState, End)


def trim_facts(facts: Mapping[str, float]) -> dict[str, float]:
    """Drop facts until the rest fit into a `Hello`, starting with code fingerprints, whose mismatch is only logged."""
    excess = max(0, len(facts) - MOST_NUMBERS)
    less_needed = [name for prefix in (FILE, COMPARES, COLUMNS) for name in facts if name.startswith(prefix)]
    left_out = set(list(dict.fromkeys(less_needed))[:excess])
    return {name: value for name, value in facts.items() if name not in left_out}


def differing_keys(ours: Mapping[str, object], theirs: Mapping[str, object]) -> list[str]:
    """Return the sorted keys whose values differ between two mappings, or that only one of them has."""
    return [key for key in sorted({*ours, *theirs}) if ours.get(key) != theirs.get(key)]
