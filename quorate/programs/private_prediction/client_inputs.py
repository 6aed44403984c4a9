"""The client's inputs, which it may first encode by a schema from the model's owner.

An owner that shares a schema appends its length to the last tensor of the model's description, and then sends it to the
client alone.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from quorate.core.errors import DataError, QuorateError, RunError
from quorate.core.node import Node
from quorate.privacy.public_errors import describe_publicly
from quorate.training.task_errors import describe_exception

SCHEMA = 9  # the tag
MAX_SCHEMA_BYTES = 1 << 24

Encoder = Callable[[bytes | None], Tensor]
"""A function that returns the client's inputs (n, ...) for the owner's schema, or for None if it shares none."""


class _EncoderFailed(RunError):
    """The user's encoder has raised an exception that is no error of Quorate."""

    def __init__(self, cause: Exception) -> None:
        super().__init__(f"the encoder of the inputs has failed: {describe_exception(cause)}")
        self.__cause__ = cause


class RefusedInputs(DataError):
    """The client's inputs don't suit the model.

    The text names no value, since engines pass the reason of a failure on to the other ranks.

    Args:
        reason: The error with the details, for the client only.
    """

    def __init__(self, reason: QuorateError) -> None:
        problem = "the client has no inputs that private prediction with this model can take"
        if isinstance(reason, _EncoderFailed):
            problem += f": {describe_publicly(reason)}"
        super().__init__(problem)
        self.reason = reason


def announce_schema(number: int, schema: bytes | None) -> Tensor:
    """Return the last tensor of a model's description: a number, and the length of the schema if there is one."""
    return torch.tensor([number] if schema is None else [number, len(schema)])


async def send_schema(node: Node, client: int, schema: bytes | None) -> None:
    """Send the schema that `announce_schema` has announced."""
    if schema is not None:
        await node.send(client, (torch.tensor(list(schema), dtype=torch.uint8),), SCHEMA)


async def prepare_inputs(node: Node, owner: int, announced: Tensor, given: Tensor | Encoder) -> Tensor:
    """Receive the owner's schema if it has announced one, and return the client's inputs (n, ...).

    Args:
        announced: The owner's result of `announce_schema`.

    Raises:
        RunError: if the schema is empty or too long.
        RefusedInputs: if the encoder fails.
    """
    schema = None
    if len(announced) > 1:
        if not 0 < (length := int(announced[1])) <= MAX_SCHEMA_BYTES:
            raise RunError(f"the model's owner announces a schema of {length} bytes, not 1 to {MAX_SCHEMA_BYTES}")
        _, (received,) = await node.recv(owner, (torch.empty(length, dtype=torch.uint8),), SCHEMA)
        schema = received.numpy().tobytes()
    try:
        return (given if isinstance(given, Tensor) else given(schema)).detach().cpu()
    except QuorateError as error:
        raise RefusedInputs(error) from None
    except Exception as error:
        raise RefusedInputs(_EncoderFailed(error)) from None
