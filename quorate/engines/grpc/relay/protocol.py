"""The messages of a program whose ranks exchange tensors: from rank to rank, and between a client and the server.

After `Hello` and `Welcome`, a client sends `Attendance`, and the server `Admission`. All other messages but
`Acknowledgement` are counted, so that after a disconnection each side sends again what the other one lacks.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field

from quorate.engines.grpc.protocol import End, Failed, Refusal
from quorate.network.frames import Count, Digest, Id, MessageHeader, Name, Numbers, Spec

WINDOW = 8
"""Chunks that a rank may send another one before that one has begun to receive them."""
Text = Annotated[str, Field(max_length=2000)]


class SignedKey(BaseModel):
    """A client's public key for messages of other clients.

    Args:
        key: X25519, 32 bytes in hexadecimal.
        certificate: the client's, as PEM.
        signature: by the certificate's key, see `encryption`.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    key: Digest
    certificate: Annotated[str, Field(max_length=4096)]
    signature: Annotated[str, Field(pattern="^([0-9a-f]{2}){8,80}$")]


class Attendance(MessageHeader):
    """A client takes part, or has reconnected.

    Args:
        process: drawn by its process, whose state is lost with it.
        received: the number of messages that it has received.
    """

    kind = "attend"
    process: Id
    received: Count
    key: SignedKey


class Admission(MessageHeader):
    """The server's reply to `Attendance`, with the same numbers of its own."""

    kind = "admitted"
    process: Id
    received: Count


class Acknowledgement(MessageHeader):
    """The number of messages that this side has received: the other one can forget them."""

    kind = "received"
    received: Count


class Start(MessageHeader):
    """All clients are connected.

    Args:
        samples: of each rank that trains.
        keys: of each client, by number; None for one that does not take part.
        evaluate: steps between two evaluations; 0 for none.
        checkpoint: steps between two checkpoints; 0 for none.
        absence: seconds for which client and server may be disconnected.
    """

    kind = "start"
    samples: Annotated[tuple[Count, ...], Field(max_length=4096)]
    keys: Annotated[tuple[SignedKey | None, ...], Field(max_length=4096)]
    evaluate: Count
    checkpoint: Count
    absence: Annotated[float, Field(ge=0)]


class Checkpoints(MessageHeader):
    """The steps of which a client has a checkpoint; None if it needs none, as it has no state."""

    kind = "saved"
    steps: Annotated[tuple[Count, ...], Field(max_length=64)] | None


class Restoration(MessageHeader):
    """The step after which all ranks continue; 0: they begin."""

    kind = "restore"
    step: Count


class Envelope(MessageHeader):
    """A message of tensors from rank to rank; its first bytes follow, and the others in `Part`."""

    kind = "message"
    src: Count
    dst: Count
    tag: Count
    tensors: Spec


class Part(MessageHeader):
    """Further bytes of a message."""

    kind = "part"
    src: Count
    dst: Count


class Credit(MessageHeader):
    """A rank lets another one send so many bytes more."""

    kind = "credit"
    src: Count
    dst: Count
    bytes: Count


class Departure(MessageHeader):
    """A rank sends nothing more: it has left the run or, if `ended`, its program has ended."""

    kind = "left"
    rank: Count
    why: Text
    ended: bool = False


class Complaint(MessageHeader):
    """A rank has sent rank 0 an invalid message, and must leave the run."""

    kind = "invalid"
    rank: Count
    why: Text


class Commit(MessageHeader):
    """A client has done a step.

    Args:
        computing: seconds that it has computed since the run began.
        metrics: see `Node.commit`.
        measures: of the evaluation, if rank 0 has made one.
    """

    kind = "commit"
    step: Count
    loss: float
    computing: float
    metrics: Numbers
    measures: Numbers


class Finished(MessageHeader):
    """A client's program has ended.

    Args:
        sha256: of its parameters.
        measures: of rank 0's parameters.
        not_measured: reasons, by the names of measures that have failed.
    """

    kind = "finished"
    sha256: Digest
    measures: Numbers
    not_measured: Annotated[dict[Name, Text], Field(max_length=64)]


BETWEEN_RANKS = (Envelope, Part, Credit)
FROM_CLIENT = (*BETWEEN_RANKS, Acknowledgement, Checkpoints, Commit, Complaint, Finished, Failed)
FROM_SERVER = (*BETWEEN_RANKS, Acknowledgement, Admission, Start, Restoration, Departure, End, Refusal)


def cost(content: bytes | memoryview) -> int:
    """Return what a message with so many bytes after its header counts against the window."""
    return len(content) + 1024
