"""The messages of a preparation, on a stream that begins with the greeting of a worker."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field

from quorate.loops.columns.request import Request
from quorate.network.frames import Count, Digest, MessageHeader, Name

MOST_CALLS = 100
HEARTBEAT = 5.0
"""The seconds between two messages of a server that waits."""
Stage = Literal["ready", "secret", "sum", "categories", "result"]


class Keys(BaseModel):
    """A party's public keys for one attempt: of its masks, of its letters, and of its identity, which signs them.

    Args:
        ticket: With `privacy`, the name of its term; see `payer`.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    masks: Digest
    letters: Digest
    identity: Digest
    ticket: Digest | None
    signature: Annotated[str, Field(pattern="^[0-9a-f]{128}$")]


class Preparing(MessageHeader):
    """In place of `Joining`.

    Args:
        call: The number of the script's earlier calls.
        keys: None for a further process of a party, which only waits for the result.
        run: The name of the only run that it may join.
    """

    kind = "prepare"
    call: Annotated[int, Field(ge=0, lt=MOST_CALLS)]
    request: Request
    keys: Keys | None
    run: Annotated[str, Field(max_length=1024)] | None = None


class Awaiting(MessageHeader):
    """The server's heartbeat, with the parties that have come."""

    kind = "awaiting"
    names: Annotated[tuple[Name, ...], Field(max_length=1000)]


class Meeting(MessageHeader):
    """All parties' names and keys, in one order."""

    kind = "meeting"
    names: Annotated[tuple[Name, ...], Field(max_length=1000)]
    keys: Annotated[tuple[Keys, ...], Field(max_length=1000)]


class Part(MessageHeader):
    """A party's bytes for a stage, or the server's answer to those of all."""

    kind = "part"
    stage: Stage
    number: Count


class Stored(MessageHeader):
    """The result that the run has already. It has no content if the run trains, but has lost that result."""

    kind = "stored"
