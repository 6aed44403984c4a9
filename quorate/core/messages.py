"""Messages between workers, and the properties by which a recipe is checked before a run starts.

Every codec maps the properties of a message before it to those after it, so the compatibility check of a whole recipe
is one fold over its codecs, starting from `MessageProperties()`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf

from torch import Tensor

from quorate.core.errors import RecipeError, RunError

Message = tuple[Tensor, ...]
"""The tensors that one worker sends another: a head, followed by the side information that decoding needs."""

RAGGED_TENSORS = 6
RAGGED_BYTES = 1 << 30


class Ragged(tuple[Tensor, ...]):
    """A message whose tensors may have any number of rows; only the dtypes and the other dimensions are fixed.

    It has at most 6 tensors, none of them a scalar, with at most 2**30 bytes in total, and needs a tag of 1 or more. As
    the template of an expected message, a tensor's row count, unless 0, is the maximum allowed; the template may be on
    the "meta" device.
    """

    __slots__ = ()


def validate_ragged(message: Message, tag: int) -> None:
    """Raise an error if a ragged message exceeds the limits of the engines; other messages always pass.

    Raises:
        RunError: if its tag is 0, or it has too many tensors or bytes, or a scalar.
    """
    if not isinstance(message, Ragged):
        return
    if not tag:
        raise RunError("a ragged message needs a tag of 1 or more", "tag = 1")
    if len(message) > RAGGED_TENSORS or not all(tensor.dim() for tensor in message):
        raise RunError(
            f"a ragged message has at most {RAGGED_TENSORS} tensors, none a scalar, got {describe_message(message)}"
        )
    size = size_in_bytes(message)
    if size > RAGGED_BYTES:
        raise RunError(f"a ragged message of {size} bytes is longer than {RAGGED_BYTES}", "send it in pieces")


def as_ragged(message: Message) -> Ragged | None:
    """Wrap a message's tensors as `Ragged`; return None if they don't meet its limits or are not on the CPU."""
    if len(message) > RAGGED_TENSORS or size_in_bytes(message) > RAGGED_BYTES:
        return None
    if not all(each.dim() and each.device.type == "cpu" for each in message):
        return None
    return Ragged(message)


def require_shapes(messages: Sequence[Message], like: Message, codec: object) -> Sequence[Message]:
    """Check that messages have the shapes that a codec emits, and return them; the engine checks ragged ones.

    Args:
        messages: the received messages, one per rank.
        like: a template of the codec's output.

    Raises:
        RunError: naming the rank.
    """
    if isinstance(like, Ragged):
        return messages
    shapes = [each.shape for each in like]
    for rank, message in enumerate(messages):
        if [each.shape for each in message] != shapes:
            raise RunError(
                f"rank {rank} sent {describe_message(tuple(message))}, but {codec} emits {describe_message(like)}",
                "start all workers with the same recipe, on the same data; in your own codec, correct `emits`",
            )
    return messages


class Visibility(IntEnum):
    """What the aggregating side can see, or needs to see: only the sum of all updates, or each one."""

    AGGREGATE_ONLY = 0
    INDIVIDUAL = 1


class Incompatible(RecipeError):
    """Two components of a recipe can't work together."""


@dataclass(frozen=True)
class MessageProperties:
    """The declared properties of a message.

    Args:
        number: "real", "integer" (masks need a ring) or "cipher".
        aligned: whether entry i is the same coordinate on every worker.
        summable: decode(sum of messages) == sum of decoded messages.
        opens: whether the aggregating side sees each update or only their sum.
        l2_bound: upper bound of an update's Euclidean norm.
        noisy: whether noise for differential privacy has been added.
    """

    number: str = "real"
    aligned: bool = True
    summable: bool = True
    opens: Visibility = Visibility.INDIVIDUAL
    l2_bound: float = inf
    noisy: bool = False
    _is_assumed: bool = field(default=False, compare=False, repr=False)  # a codec has not declared `summable`


def require(condition: bool, problem: str, hint: str | None = None) -> None:
    """Raise `Incompatible(problem, hint)` unless the condition holds."""
    if not condition:
        raise Incompatible(problem, hint)


def describe_message(message: Message) -> str:
    """Format a message's dtypes and shapes, e.g. "float32[10], int64[3]"; a variable row count is shown as "*"."""
    descriptions = []
    for tensor in message:
        lengths = [str(length) for length in tensor.shape]
        if isinstance(message, Ragged):
            lengths = ["*", *lengths[1:]]
        dtype = str(tensor.dtype).removeprefix("torch.")
        descriptions.append(f"{dtype}[{', '.join(lengths)}]")
    return ", ".join(descriptions)


def size_in_bytes(message: Message) -> int:
    """Return the total bytes of a message's tensors, which every engine counts as traffic."""
    return sum(tensor.numel() * tensor.element_size() for tensor in message)
