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
_RECOVERS = "recovers"
"""The fact in `Hello` of a client whose program allows a `_Recovery`."""
Text = Annotated[str, Field(max_length=2000)]


class SignedKey(BaseModel):
    """A client's signed public key for encrypting messages between clients.

    Args:
        key: X25519, 32 bytes in hexadecimal.
        certificate: the client's certificate, as PEM.
        signature: signature made with the certificate's key; see `encryption`.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    key: Digest
    certificate: Annotated[str, Field(max_length=4096)]
    signature: Annotated[str, Field(pattern="^([0-9a-f]{2}){8,80}$")]


class Attendance(MessageHeader):
    """A client's message that it joins the run, or has reconnected.

    Args:
        process: random id of the client's process, whose state is lost if it restarts.
        received: the number of messages that it has received.
    """

    kind = "attend"
    process: Id
    received: Count
    key: SignedKey


class Admission(MessageHeader):
    """The server's reply to `Attendance`, with its own process id and count of received messages."""

    kind = "admitted"
    process: Id
    received: Count


class Acknowledgement(MessageHeader):
    """The number of messages that this side has received, which the other side no longer needs to buffer."""

    kind = "received"
    received: Count


class Start(MessageHeader):
    """The server's signal to start the program, sent once all clients are connected.

    Args:
        samples: number of samples of each rank that trains.
        keys: each client's signed key, by number; None for a client that does not take part.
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
    """The steps for which a client has a checkpoint; None if it has no state and so needs none."""

    kind = "saved"
    steps: Annotated[tuple[Count, ...], Field(max_length=64)] | None


class Restoration(MessageHeader):
    """The step after which all ranks resume; 0 means that they start from scratch."""

    kind = "restore"
    step: Count


class _Recovery(Restoration):
    """A restoration in which rank `source` gives a state to the `lost` ranks, which have no checkpoint of the step."""

    kind = "recover"
    source: Count
    lost: Annotated[tuple[Count, ...], Field(max_length=4096)]


class Envelope(MessageHeader):
    """The header of a tensor message between ranks; its first bytes follow, and the rest come in `Part` messages."""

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
    """A flow-control grant that lets another rank send `bytes` more bytes."""

    kind = "credit"
    src: Count
    dst: Count
    bytes: Count


class Departure(MessageHeader):
    """Notice that a rank will send nothing more: it has left the run or, if `ended`, its program has finished."""

    kind = "left"
    rank: Count
    why: Text
    ended: bool = False


class Complaint(MessageHeader):
    """Rank 0's report that another rank has sent it an invalid message, and must leave the run."""

    kind = "invalid"
    rank: Count
    why: Text


class Commit(MessageHeader):
    """A client's report that it has completed a step.

    Args:
        computing: seconds that it has computed since the run began.
        metrics: see `Node.commit`.
        measures: evaluation metrics, if rank 0 has evaluated the model.
    """

    kind = "commit"
    step: Count
    loss: float
    computing: float
    metrics: Numbers
    measures: Numbers


class Finished(MessageHeader):
    """A client's report that its program has ended.

    Args:
        sha256: digest of the client's parameters.
        measures: evaluation metrics of rank 0's parameters.
        not_measured: reason for each metric that could not be computed, by name.
    """

    kind = "finished"
    sha256: Digest
    measures: Numbers
    not_measured: Annotated[dict[Name, Text], Field(max_length=64)]


BETWEEN_RANKS = (Envelope, Part, Credit)
FROM_CLIENT = (*BETWEEN_RANKS, Acknowledgement, Checkpoints, Commit, Complaint, Finished, Failed)
FROM_SERVER = (*BETWEEN_RANKS, Acknowledgement, Admission, Start, Restoration, _Recovery, Departure, End, Refusal)


def window_cost(content: bytes | memoryview) -> int:
    """Return the bytes that a message with this payload counts against the flow-control window."""
    return len(content) + 1024
