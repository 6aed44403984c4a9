"""Codecs: how an update is compressed into a message, and decompressed.

A codec is a frozen dataclass in a file of its name in snake case: `exchange/codecs/top_k.py` holds `TopK`, which
recipes call `top_k`. If it has fields without defaults, its module also holds `EXAMPLES`, some instances for the laws
that `tests/exchange/codecs/test_laws.py` checks on every codec.

A codec may declare these attributes. `encoding_time` is its seconds per call and per entry, for the simulator's clock.
With `sends_unchanged`, a recipe leaves it out. `keeps_residual` promises the members of `ErrorFeedback`, and
`is_placeholder` those of `Adaptive`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Coroutine, Generator
from dataclasses import dataclass, fields, is_dataclass, replace
from math import inf
from typing import Any, ClassVar, NoReturn, Protocol, Self, cast, runtime_checkable

from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.messages import Incompatible, Message, MessageProperties, require, size_in_bytes
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree
from quorate.exchange.collectives import Collective

Side = tuple[Tensor, ...]
"""Side information that decoding needs besides the head of a message: indices, scales."""

State = Tree
"""What a codec keeps from one step to the next, per worker and per bucket, e.g. a residual; {} if nothing."""


class Codec(Protocol):
    """A matching pair of `encode` and `decode` functions, and the properties of the messages that they exchange."""

    def __hash__(self) -> int:
        """Return a hash of the settings; codecs with equal settings are equal."""

    @property
    def unbiased(self) -> bool:
        """Whether the expectation of the decoded update, over the codec's random numbers, is the update."""

    @property
    def alone(self) -> bool:
        """Whether it must be the only codec."""

    def bound(self, d: int) -> float:
        """Return an upper bound of ||x - decoded||^2 / ||x||^2 over all x of shape (d,); infinity if none is known.

        For a codec that draws random numbers, it bounds the expectation.
        """

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Map the properties of the incoming message to those of the output; raise `Incompatible` if they don't fit."""

    def laid_out(self, layout: Layout) -> Self:
        """Return the codec adapted to a model's parameter layout, for codecs that work layer by layer."""

    def init(self, like: Tensor) -> State:
        """Return the state before the first step, for updates like this one, of shape (d,)."""

    def emits(self, like: Tensor) -> Message:
        """Return template tensors with the shapes and dtypes of (head, *side); their values are meaningless.

        An incoming message is checked against them before it is decoded. If the number of rows differs between
        messages, the result is `Ragged`: its tensors have the largest number of rows, and are on the "meta" device.
        """

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Encode an update of shape (d,) into a head and its side information, and return them with the new state.

        The update and the state are donated: both may be modified. The head may share the update's memory, but the
        returned state may not.
        """

    def take(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Encode an update, and overwrite x with the residual: the update minus its decoded message.

        Head and side share no memory with x.
        """

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Decode a message to the shape and dtype of `like`; the head may be modified, but `like` may not.

        Raises:
            QuorateError: if the message is not valid for this codec.
        """

    def add(self, total: Tensor, head: Tensor, side: Side, share: float, at: StepContext) -> None:
        """Add `share` times the decoded message to a total of shape (d,), in place; see `decode`."""


@runtime_checkable
class CollectiveCodec(Protocol):
    """The extra method of a codec whose messages can only be decoded jointly, by collectives of all workers."""

    async def meet(
        self, node: Node, update: Tensor, state: State, at: StepContext, share: float, collective: Collective
    ) -> tuple[Tensor, State]:
        """Compute the weighted sum of all workers' updates in compressed form, by one or several collectives.

        Args:
            update: this worker's update (d,); the update and the state are donated.
            share: this worker's weight in the sum.
            collective: the all-reduce to use.

        Returns:
            The decoded sum (d,), read-only and bit-identical on all workers, and the new state.
        """


def describe_codec(codec: Any) -> str:
    """Format a codec as its recipe name with its non-default settings, e.g. `top_k(ratio=0.01)`."""
    kind = type(codec)
    name = kind.__module__.rpartition(".")[2] if kind.__module__.startswith("quorate.") else kind.__name__
    shown = [each for each in fields(codec) if each.repr] if is_dataclass(codec) else []
    values = {each.name: getattr(codec, each.name) for each in shown if getattr(codec, each.name) != each.default}
    settings = [str(value) if key == "codec" else f"{key}={value!r}" for key, value in values.items()]
    return f"{name}({', '.join(settings)})" if settings else name


class Plain:
    """A base class with defaults for codecs: biased, stateless, with a message of the update's shape and properties."""

    unbiased: ClassVar[bool] = False
    alone: ClassVar[bool] = False

    def __str__(self) -> str:
        return describe_codec(self)

    def bound(self, d: int) -> float:
        """Return infinity, as no bound is known."""
        return inf

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Return the properties unchanged, unless a trial shows that messages can't be summed before decoding."""
        from quorate.exchange.codecs.common.linearity import is_found_nonlinear

        if before.summable and is_found_nonlinear(self):
            return replace(before, summable=False)
        return replace(before, _is_assumed=True)

    def laid_out(self, layout: Layout) -> Self:
        """Return the codec unchanged, since it does not depend on the parameter layout."""
        return self

    def init(self, like: Tensor) -> State:
        """Return an empty state."""
        return {}

    def emits(self, like: Tensor) -> Message:
        """Return a head like the update, without side information."""
        return (like,)

    def take(self: Codec, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Encode a copy of x, and subtract the decoded message from x in place, leaving the residual."""
        head, side, state = self.encode(x.clone(), state, at)
        x.sub_(self.decode(head.clone(), side, x, at))
        return head, side, state

    def add(self: Codec, total: Tensor, head: Tensor, side: Side, share: float, at: StepContext) -> None:
        """Decode a message, and add `share` times the result to `total`, in place."""
        total.add_(self.decode(head, side, total, at), alpha=share)


class CollectiveCodecBase(Plain, ABC):
    """A base class for codecs that run their own collectives; such a codec must be the only one."""

    alone: ClassVar[bool] = True

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Declare that messages are summed by an all-reduce."""
        require(
            before == MessageProperties(),
            f"{self} sums messages of its own by all-reduce, and can't encode what another codec has encoded",
            "leave out the other [[codec]]",
        )
        return before

    @abstractmethod
    async def meet(
        self, node: Node, update: Tensor, state: State, at: StepContext, share: float, collective: Collective
    ) -> tuple[Tensor, State]:
        """Compute the weighted sum of all workers' updates by collectives; see `CollectiveCodec`."""

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Always raise `Incompatible`, since a single worker's message can't be decoded."""
        self._refuse()

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Always raise `Incompatible`, since a single worker's message can't be decoded."""
        self._refuse()

    def _refuse(self) -> NoReturn:
        """Raise the error that this codec needs collectives, and can't encode or decode a single message."""
        raise Incompatible(
            f"{self} needs collective communication of all workers, and to be the only codec: the message of a single"
            " worker can't be decoded",
            'leave out the other [[codec]], and use a program with collective communication, e.g. "synchronous_sgd"',
        )


def meet_alone(
    codec: CollectiveCodec, update: Tensor, state: State, at: StepContext, share: float = 1.0
) -> tuple[Tensor, State, tuple[int, ...]]:
    """Run a codec's collectives on a single worker, without an engine: each all-reduce returns its own input.

    Returns:
        The sum, the new state, and the bytes of the message in each collective.
    """
    sizes: list[int] = []

    def all_reduce(node: Node, tensor: Tensor, scale: float = 1.0, /) -> _Completed:
        """Record the tensor's size in bytes, scale the tensor in place, and return a completed awaitable."""
        sizes.append(size_in_bytes((tensor,)))
        return _Completed(tensor.mul_(scale) if scale != 1 else tensor)

    node = cast("Node", _SingleNode(at.rank, at.size))
    running = cast("Coroutine[Any, Any, Any]", codec.meet(node, update, state, at, share, all_reduce))
    try:
        running.send(None)
    except StopIteration as end:
        total, state = end.value
        return total, state, tuple(sizes)
    raise AssertionError(f"{codec} awaits something other than its collective")


@dataclass(frozen=True)
class _SingleNode:
    """A stand-in for a `Node` with only the rank and the size, which is all that a codec reads."""

    rank: int
    size: int


@dataclass(frozen=True)
class _Completed:
    """An awaitable that returns its result immediately."""

    result: Tensor

    def __await__(self) -> Generator[Any, None, Tensor]:
        yield from ()
        return self.result
