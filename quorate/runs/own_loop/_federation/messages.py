"""The content of requests and replies, within the federation's protocol.

A worker asks a question with its `Setup`, and then connects with its `Introduction`. One worker answers `MODEL` with
the first model. From then on, a request of the kind `UPDATE` brings a worker's copy of the model up to date,
and the worker answers with its update at the end of the period. A reply without an update only reports a version.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field
from torch import Tensor

from quorate.core.settings import FederationSettings
from quorate.core.tensor_files import iterate_bytes
from quorate.network.frames import Count

CONFIGURATION = {"own loop": "1"}
"""In place of a recipe's hashes, so that clients of recipes and of loops are refused by each other's servers."""
TIMEOUTS = FederationSettings(reconnect_most=2.0, answer=7 * 86400.0)
MODEL = "model"
UPDATE = "update"
DUE = "the round ends"
"""The reason with which the server repeats that a request is open, when it wants the reply at once."""
HISTORY = 4
"""The number of past changes that a request may hold; a worker that lacks more gets the whole model."""
SCHEDULERS = 16
"""The number of learning rate schedulers whose pace is passed on to newcomers."""

Version = Annotated[int, Field(ge=-1, lt=1 << 53)]
"""The number of rounds that a model includes; -1 for no model of the run."""


class _Numbers(BaseModel):
    """The numbers of a message. Further ones are the pace of schedulers; see `schedules`."""

    model_config = ConfigDict(extra="allow", frozen=True, allow_inf_nan=False)

    def to_numbers(self) -> dict[str, float]:
        """Return the fields as they are sent."""
        return {name: float(value) for name, value in self}


class Introduction(_Numbers):
    """A worker's state when it connects.

    Args:
        process: A random number of this process.
        training: The random number of the training to which its model belongs; 0 for none.
        checksum: That of its model.
        generator: A checksum of torch's global generator.
        samplers: A checksum of the seeds of its samplers.
    """

    process: Count
    training: Count = 0
    version: Version = -1
    step: Count = 0
    checksum: Count
    generator: Count
    samplers: Count


class Instruction(_Numbers):
    """The numbers of a request.

    Args:
        process: The process for which it is meant.
        nonce: A random number, which gives each request an id of its own.
        step: The global step of the model.
        same_generator: Whether another process has begun with the same generator; likewise for samplers and batch.
    """

    process: Count
    nonce: Count
    training: Count = 0
    step: Count = 0
    checksum: Count = 0
    is_last: bool = False
    same_generator: bool = False
    same_samplers: bool = False
    same_batch: bool = False


class Report(_Numbers):
    """The numbers of a reply.

    Args:
        version: The version of the model that the worker has.
        step: Its global step.
        steps: The number of steps in its update.
        is_done: Whether its loop has ended, and it waits for the last model.
        batch: A checksum of its first batch; 0 if that is unknown.
    """

    version: Version = -1
    step: Count = 0
    steps: Count = 0
    is_done: bool = False
    batch: Count = 0


def name_change(version: int) -> str:
    """Return the name of the message that changes a version of the parameters into the next."""
    return f"change {version % HISTORY}"


def compute_crc(model: Mapping[str, Tensor]) -> int:
    """Return the CRC-32 of tensors, which detects accidental differences."""
    crc = 0
    for name in sorted(model):
        for piece in iterate_bytes(model[name]):
            crc = zlib.crc32(piece, crc)
    return crc
