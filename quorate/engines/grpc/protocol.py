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

PROTOCOL = 1
METHOD = "Talk"
SERVICE = "quorate.Federation"
NO_REQUEST = "0" * 32
"""The id in messages that belong to no request: `Failed`, why the client ends; `RequestState`, a note for the client's
log. Version 0.1 ignores both."""
ALIVE = "f" * 32
"""The id in `Failed` of a client that says that it still runs, and after how many seconds it will do so again. Servers
without this id ignore the message."""
KEEPALIVE = "keepalive"
"""The fact in `Hello` of a client whose program exchanges messages with others: seconds after which it acknowledges
again what it has received, and so shows that it still runs. Clients without this fact don't."""
SETTING, FILE = "setting ", "file "
"""Prefixes of facts in `Hello` that are fingerprints: of a setting, and of a file of the task's code."""
LIMIT = "limit "
"""Prefix of facts in `Hello` that are settings with which a client may give less than the server's recipe asks."""
COLUMNS = "columns"
"""The fact in `Hello` that is a fingerprint of the names of the table's columns."""
COMPARES = f"{COLUMNS} and values"
"""The fact in `Hello` that a client can compare its data with the server's; others are not sent `DataDescription`."""
CLASSES = f"{COLUMNS} of classes"
"""The fact in `Hello` that is a fingerprint of the names of the classes; earlier servers ignore it by its prefix."""
BASE_WEIGHTS, BASE_PREPROCESSOR = f"{COLUMNS} of base weights", f"{COLUMNS} of base preprocessor"
"""Facts in `Hello` that are fingerprints of the pretrained model's weights, and of its tokenizer or image processor."""
FROZEN = f"{COLUMNS} of frozen parameters"
"""The fact in `Hello` that is a fingerprint of the frozen parameters of a model that the task's own code builds."""
BASE_REVISION = "base revision "
"""Prefix of a server's fingerprint that ends with NAME@REVISION of its base model, for the message of a refusal."""
PROTECTED_BUFFERS = "protected buffers"
"""The fact in `Hello` that is the number of words in which a client protects each running statistic; earlier versions
than 0.3 lack it."""
HAS_SEAL = f"{COLUMNS} encrypted by SEAL"
"""The fact in `Hello` that a client can encrypt its updates with SEAL; earlier servers ignore it by its prefix."""
ENOUGH_REPLIES = "enough others have replied"
"""Why a request of secure aggregation is dropped that any of several clients can carry out; no client logs this."""


class Hello(MessageHeader):
    """A client's first message: hashes of its recipe's tables, and facts about itself."""

    kind = "hello"
    protocol: Count
    configuration: Annotated[dict[Name, Name], Field(max_length=64)]
    facts: Numbers


class DataDescription(MessageHeader):
    """The server's test data, described by column; a client that `COMPARES` receives it before `Welcome`."""

    kind = "data"
    data: Description


class Compared(MessageHeader):
    """A client's reply to `DataDescription`: how its data differ, without any value; "" if they don't.

    Args:
        ends: the client does not take part with these data.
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
    """Some bytes of a reply."""

    kind = "piece"
    id: Id
    offset: Count


class Failed(MessageHeader):
    """A client could not process a request or, with `NO_REQUEST`, ends for this reason."""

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
    """The run is finished."""

    kind = "end"
    measures: dict[str, float | None]


FROM_CLIENTS = (Hello, Ready, ReplyHeader, Piece, Failed)
FROM_SERVERS = (Welcome, Refusal, RequestHeader, Chunk, RequestState, End)


def fitting(facts: Mapping[str, float]) -> dict[str, float]:
    """Return as many facts as a `Hello` holds; fingerprints of code, which differences are only logged of, go first."""
    excess = max(0, len(facts) - MOST_NUMBERS)
    less_needed = [name for prefix in (FILE, COMPARES, COLUMNS) for name in facts if name.startswith(prefix)]
    left_out = set(list(dict.fromkeys(less_needed))[:excess])
    return {name: value for name, value in facts.items() if name not in left_out}


def differing(ours: Mapping[str, object], theirs: Mapping[str, object]) -> list[str]:
    """Return the keys whose values are not the same on both sides."""
    return [key for key in sorted({*ours, *theirs}) if ours.get(key) != theirs.get(key)]
