"""The wire protocol of a federation: each message is a checked header in JSON, followed by raw bytes.

Types and limits of a header are checked when it is read. The tensors that it declares are compared with what the
recipe's components send before memory is allocated for them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from pydantic import ConfigDict, Field

from quorate.core.errors import RunError
from quorate.core.version import VERSION
from quorate.network.frames import (
    MAX_CHUNK,
    MOST_NUMBERS,
    Count,
    Digest,
    Id,
    MessageHeader,
    Name,
    Numbers,
    Specs,
    unframe,
)
from quorate.tasks.data.description import Description

PROTOCOL = 2
"""The version of all messages between machines; raise it whenever one of them changes."""
RELEASE = "quorate"
"""The key in a greeting's `configuration` that holds the sender's release."""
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


class OtherProtocol(RunError):
    """A peer uses another protocol than this server; `problem` is the text of its refusal."""


class Greeting(MessageHeader):
    """The part of `Hello` that no release may change, so that any two releases can name each other in a refusal.

    Args:
        configuration: the sender's release under `RELEASE`, and other texts that identify the sender.
    """

    model_config = ConfigDict(extra="ignore")
    kind = "hello"
    protocol: Count
    configuration: Annotated[dict[Name, Name], Field(max_length=64)]


class Hello(Greeting):
    """A client's first message, with facts about itself; see `make_hello` and `read_hello`."""

    model_config = ConfigDict(extra="forbid")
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


def find_protocol_problem(protocol: int, release: str | None) -> str | None:
    """Return why the server refuses a peer of another protocol, with both versions and the remedy; else None.

    The text follows words such as "the server rejects this client: ", and both sides show it.

    Args:
        release: the peer's release of Quorate; None if it states none.
    """
    if protocol == PROTOCOL:
        return None
    return (
        f"it runs quorate {release or '0.9 or earlier'} (protocol {protocol}), but the server runs quorate {VERSION}"
        f" (protocol {PROTOCOL}): install the server's version on all machines, and repeat the same command"
    )


def make_hello(facts: Mapping[str, float], configuration: Mapping[str, str] | None = None) -> Hello:
    """Return a peer's first message, which states its protocol and release."""
    return Hello(protocol=PROTOCOL, configuration={**(configuration or {}), RELEASE: VERSION}, facts=trim_facts(facts))


def read_hello(data: bytes) -> Hello:
    """Parse a peer's first message. The protocol is checked first, since other fields may differ between protocols.

    Raises:
        OtherProtocol: if the peer uses another protocol; answer with a final `Refusal`.
        MalformedMessage: if the message is invalid.
    """
    greeting, _ = unframe(data, (Greeting,))
    assert isinstance(greeting, Greeting)
    problem = find_protocol_problem(greeting.protocol, greeting.configuration.get(RELEASE))
    if problem is not None:
        raise OtherProtocol(problem)
    hello, _ = unframe(data, (Hello,))
    assert isinstance(hello, Hello)
    return hello


def trim_facts(facts: Mapping[str, float]) -> dict[str, float]:
    """Drop facts until the rest fit into a `Hello`, starting with code fingerprints, whose mismatch is only logged."""
    excess = max(0, len(facts) - MOST_NUMBERS)
    less_needed = [name for prefix in (FILE, COMPARES, COLUMNS) for name in facts if name.startswith(prefix)]
    left_out = set(list(dict.fromkeys(less_needed))[:excess])
    return {name: value for name, value in facts.items() if name not in left_out}


def differing_keys(ours: Mapping[str, object], theirs: Mapping[str, object]) -> list[str]:
    """Return the sorted keys whose values differ between two mappings, or that only one of them has."""
    return [key for key in sorted({*ours, *theirs}) if ours.get(key) != theirs.get(key)]
