"""The wire protocol of a federation: each message is a checked header in JSON, followed by raw bytes.

Types and limits of a header are checked when it is read. The tensors that it declares are compared with what the
recipe's components send before memory is allocated for them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field

from quorate.core.errors import RunError
from quorate.core.release_rules import ReleaseRules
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
RELEASE = "release"
"""The key in a greeting's `configuration` that holds the sender's release."""
RULES = "rules"
"""The key in a greeting's `configuration` that holds `format_rules` of the rules by which a client has its task."""
METHOD = "Talk"
SERVICE = "quorate.Federation"
NO_REQUEST = "0" * 32
"""The id of a `Failed` that holds the reason why the client exits."""
KEEPALIVE = "keepalive"
"""The fact in `Hello` that holds the heartbeat interval, in seconds, of a client whose messages are relayed.

The client repeats its acknowledgement at this interval to show that it is alive.
"""
SETTING, FILE = "setting ", "file "
"""Prefixes of facts in `Hello` that are fingerprints: of a setting, and of a file of the task's code."""
LIMIT = "limit "
"""Prefix of the facts in `Hello` that are limits, which a client may set more strictly than the server's recipe."""
COLUMNS = "columns"
"""The fact in `Hello` that is a fingerprint of the table's column names; it begins all such facts."""
COMPARES = f"{COLUMNS} and values"
"""The fact in `Hello` that marks a client with data of its own; only such clients are sent `DataDescription`."""
CLASSES = f"{COLUMNS} of classes"
"""The fact in `Hello` that is a fingerprint of the names of the classes."""
BASE = "base "
"""Prefix of the facts in `Hello` on the parts of a model that training never sends."""
BASE_WEIGHTS, BASE_PREPROCESSOR = f"{BASE}weights", f"{BASE}preprocessor"
"""Facts in `Hello` that are fingerprints of the pretrained model's weights, and of its tokenizer or image processor."""
FROZEN = f"{BASE}frozen parameters"
"""The fact in `Hello` that is a fingerprint of the frozen parameters of a model that the task's own code builds."""
_UNTRAINED = f"{BASE}untrained weights"
"""The fact in `Hello` that is a fingerprint of the tensors in the task's `weights` that training leaves unchanged."""
BASE_REVISION = f"{BASE}revision "
"""Prefix of a server fingerprint whose name ends with the base model's NAME@REVISION, for use in refusal messages."""
HAS_SEAL = "has SEAL"
"""The fact in `Hello` that marks a client as able to encrypt with SEAL."""
ENOUGH_REPLIES = "enough others have replied"
"""The reason for dropping a secure aggregation request that other clients have answered; clients don't log it."""


class OtherProtocol(RunError):
    """The other side uses another protocol; `problem` names both versions and the remedy."""


class Stamp(BaseModel):
    """The sender's protocol and release, which no release may change, in a message that is plain JSON; see `stamp`."""

    model_config = ConfigDict(extra="ignore", frozen=True)

    protocol: Count = 1
    quorate: Annotated[str, Field(max_length=40)] = ""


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


class RunRules(MessageHeader):
    """The server's reply to the `Hello` of a client that follows other `ReleaseRules` than the run; the stream ends.

    The client loads its task again by the named rules, and then connects again.
    """

    kind = "rules"
    names: Annotated[tuple[Name, ...], Field(max_length=64)]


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


class Heartbeat(MessageHeader):
    """A client's sign of life, with the seconds until the next one."""

    kind = "alive"
    interval: float


class Note(MessageHeader):
    """A text of the server for the client's log."""

    kind = "note"
    text: Annotated[str, Field(max_length=2000)]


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


FROM_CLIENTS = (Hello, Ready, ReplyHeader, Piece, Failed, Heartbeat)
FROM_SERVERS = (Welcome, Refusal, RequestHeader, Chunk, RequestState, Note, End)


def find_protocol_problem(protocol: int, release: str | None) -> str | None:
    """Return why the server refuses a peer of another protocol, with both versions and the remedy; else None.

    The text follows words such as "the server rejects this client: ", and both sides show it.

    Args:
        release: the peer's release of Quorate; None if it states none.
    """
    if protocol == PROTOCOL:
        return None
    return _describe_protocols(protocol, release, PROTOCOL, VERSION)


def _describe_protocols(protocol: int, release: str | None, of_server: int, server_release: str) -> str:
    """Return the text that names the versions of a peer and its server, and the remedy."""
    unstated = "0.9 or earlier"
    return (
        f"it runs quorate {release or unstated} (protocol {protocol}), but the server runs quorate"
        f" {server_release or unstated} (protocol {of_server}): install the server's version on all machines, and"
        " repeat the same command"
    )


def stamp(message: BaseModel) -> bytes:
    """Return a message as JSON, with this side's `Stamp`."""
    fields: dict[str, Any] = json.loads(message.model_dump_json(exclude_defaults=True))
    return json.dumps(fields | {"protocol": PROTOCOL, "quorate": VERSION}, ensure_ascii=False).encode()


def require_same_protocol(answer: bytes) -> None:
    """Check the `Stamp` of a server's answer.

    Raises:
        OtherProtocol: if the server uses another protocol.
        ValidationError: if the answer is no JSON object.
    """
    server = Stamp.model_validate_json(answer)
    if server.protocol != PROTOCOL:
        problem = _describe_protocols(PROTOCOL, VERSION, server.protocol, server.quorate)
        raise OtherProtocol(f"this client can't take part: {problem}")


def format_rules(rules: ReleaseRules) -> str:
    """Return the text by which a client states its rules under `RULES`."""
    return " ".join(rules.list_names())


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
