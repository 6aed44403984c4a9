"""Messages between the tiers of a divided model: unary calls of gRPC, whose bytes are framed like a federation's.

A tier says which unit the next one computes first, so that it alone decides where to cut, and may change it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.settings import FederationSettings
from quorate.network import channels
from quorate.network.frames import MAX_CHUNK, Digest, Id, MalformedMessage, MessageHeader, Name, Specs, frame
from quorate.network.serialization import Blob, byte_ranges, describe_mismatch, deserialize
from quorate.training.splitting.activations import activation_bytes
from quorate.training.splitting.inference_units import InferenceUnits

SERVICE = "quorate.Serving"
PREDICT, DESCRIBE = "Predict", "Describe"
MAX_SAMPLES = 4096
"""The maximum number of samples in one message."""


CALLS = 64
"""The maximum number of calls that a tier answers concurrently."""
_LIMIT, _ROOM = 1 << 28, 1 << 21  # bytes of activations; and of a header
_MOST = (1 << 31) - 1  # bytes of a message of gRPC
_SAMPLES = 64  # that a message can hold, whatever the model


def activation_limit(units: InferenceUnits) -> int:
    """Return the maximum bytes of activations in one message, which is the same on all tiers of a model.

    The limit is at least 256 MiB, and leaves room for 64 samples wherever the model is cut.
    """
    largest = max(activation_bytes(units.like(_SAMPLES, start)) for start in range(len(units.names) + 1))
    return min(max(_LIMIT, largest), _MOST - _ROOM)


def channel_options(limit: int = _LIMIT) -> list[tuple[str, int | str]]:
    """Return the gRPC options for the connection between two tiers, for either side.

    The stream limit is raised above that of a federation's client, which needs only one stream: with a low limit, gRPC
    occasionally refuses a call that begins while the end of another is still in transit.

    Args:
        limit: see `activation_limit`.
    """
    own = {"grpc.max_concurrent_streams": 2 * CALLS, "grpc.max_receive_message_length": limit + _ROOM}
    return [*(dict(channels.channel_options(FederationSettings(), direct=True)) | own).items()]


class ActivationsHeader(MessageHeader):
    """The header of a request with activations, for which the receiver computes the remaining units.

    Args:
        id: the request's id, which is the same in each attempt to send it.
        model: SHA-256 of the parameters.
        start: the first unit to compute.
        codec: name of the codec that has encoded the activations; None if they are unencoded.
    """

    kind = "activate"
    id: Id
    model: Digest
    start: Name
    samples: Annotated[int, Field(ge=1, le=MAX_SAMPLES)]
    codec: Name | None
    tensors: Specs


class AnswerHeader(MessageHeader):
    """The header of a reply that carries the model's output.

    Args:
        places: where each sample's answer was computed.
    """

    kind = "answer"
    id: Id
    places: Annotated[tuple[Name, ...], Field(max_length=MAX_SAMPLES)]
    tensors: Specs


class Description(MessageHeader):
    """A tier's reply to a ping: its name, and the model that it serves. No bytes follow.

    Args:
        model: SHA-256 of the parameters.
    """

    kind = "describe"
    place: Name
    model: Digest


def pack(header: MessageHeader, messages: Mapping[str, Message]) -> bytes:
    """Serialize a header and tensors as one message; the header's `tensors` field is filled in."""
    blob = Blob(messages, MAX_CHUNK)
    return frame(header.model_copy(update={"tensors": blob.specs}), *blob.pieces(0, blob.bytes))


def unpack(specs: Specs, content: memoryview, limits: Mapping[str, Message]) -> dict[str, Message]:
    """Validate received tensors against the expected shapes and dtypes, and deserialize them.

    Args:
        limits: tensors of the expected shapes and dtypes; see `mismatch`.

    Raises:
        MalformedMessage: if they don't match `limits`.
    """
    problem = describe_mismatch(specs, limits)
    if problem is None and byte_ranges(specs)[1] != len(content):
        problem = f"{len(content)} bytes of tensors, not {byte_ranges(specs)[1]}"
    if problem is not None:
        raise MalformedMessage(f"tensors that don't fit the model: {problem}")
    return deserialize(specs, _copy_to_byte_tensor(content))


def _copy_to_byte_tensor(content: memoryview) -> Tensor:
    return (
        torch.frombuffer(bytearray(content), dtype=torch.uint8) if len(content) else torch.empty(0, dtype=torch.uint8)
    )


def output_message(output: Tensor) -> dict[str, Message]:
    """Return a model's output as a message."""
    return {"output": (output.contiguous(),)}


def model_mismatch(ours: str, theirs: str) -> str | None:
    """Return an error text if the model digests of two tiers differ, else None."""
    if ours == theirs:
        return None
    return f"this tier serves the model {ours[:12]}, not {theirs[:12]}: copy the same run's folder to both machines"
