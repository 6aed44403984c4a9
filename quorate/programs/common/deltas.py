"""Delta encoding: each worker sends the change of its parameters since its last message, in lossy form.

Every receiver adds up these messages, and so holds the same copy of the sender's parameters: the public copy. The
compression error of a message is part of the next difference, so that nothing is lost for good; with error feedback on
top it would be sent twice.

Source: Koloskova, Stich and Jaggi, "Decentralized stochastic optimization and gossip algorithms with compressed
communication", ICML 2019, algorithms 1 and 2.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf
from typing import Any, ClassVar, Self

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.messages import Message, MessageProperties
from quorate.core.prng import StepContext
from quorate.core.trees import branch, leaf
from quorate.exchange.codecs import Codec, CollectiveCodec, Side, State
from quorate.exchange.codecs.common.properties import keeps_residual
from quorate.exchange.exchange import Exchange

_LARGE = 1 << 20  # entries of an update whose length is not known yet


@dataclass(frozen=True)
class DeltaCodec:
    """A codec wrapper that encodes parameter differences, and keeps the receivers' copy in its state as `public`.

    The caller subtracts `public` from the parameters before it encodes them.
    """

    codec: Codec
    unbiased: ClassVar[bool] = False
    alone: ClassVar[bool] = False

    def __str__(self) -> str:
        return str(self.codec)

    def bound(self, d: int) -> float:
        """Return the wrapped codec's bound on the relative squared error for vectors of length `d`."""
        return self.codec.bound(d)

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Declare that messages can't be summed in transit: a worker must know the content of its own message."""
        return replace(self.codec.wire(before), summable=False)

    def laid_out(self, layout: Layout) -> Self:
        """Return a copy whose wrapped codec is adapted to a model's parameter layout."""
        return replace(self, codec=self.codec.laid_out(layout))

    def init(self, like: Tensor) -> State:
        """Start from the initial parameters (d,), which all workers share."""
        return {"public": like.clone(), "codec": self.codec.init(like)}

    def emits(self, like: Tensor) -> Message:
        """Return templates with the shapes and dtypes of the wrapped codec's message."""
        return self.codec.emits(like)

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Encode a difference, and add the decoded message to `public`, in place."""
        public = leaf(state, "public")
        head, side, after = self.codec.encode(x, branch(state, "codec"), at)
        self.codec.add(public, head.clone(), side, 1.0, at)
        return head, side, {"public": public, "codec": after}

    def take(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Encode, and leave no residual in x: it is part of the next difference."""
        head, side, state = self.encode(x.clone(), state, at)
        x.zero_()
        return head, side, state

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Decode a message into the parameter difference, not the full parameters."""
        return self.codec.decode(head, side, like, at)

    def add(self, total: Tensor, head: Tensor, side: Side, share: float, at: StepContext) -> None:
        """Add `share` times the decoded parameter difference to `total`, in place."""
        self.codec.add(total, head, side, share, at)


def is_lossless(codec: Codec, d: int = _LARGE) -> bool:
    """Return whether the codec has no compression error."""
    return codec.bound(d) == 0


def with_delta_encoding(program: str, exchange: Exchange) -> Exchange:
    """Return a copy of the exchange whose codec sends differences from each worker's last message.

    Raises:
        RecipeError: if the recipe's codec does not allow it.
    """
    codec = exchange.codec
    require_single_message(program, exchange, "local_sgd")
    if exchange.layout is not None and exchange.layout.buffers:
        raise RecipeError(
            f"{program} with {codec} sends differences of parameters, which models with running statistics, such as"
            " BatchNorm's, don't support",
            "leave out [[codec]], or use GroupNorm",
        )
    if keeps_residual(codec):
        if codec.momentum or codec.warm_up:
            raise RecipeError(
                f"{program} sends the residual with the next difference, which is error feedback without momentum or"
                f" warm-up; got momentum = {codec.momentum:g} and warm_up = {codec.warm_up}",
                'leave out [[codec]] name = "error_feedback"',
            )
        codec = codec.codec
    bound = codec.bound(_LARGE)
    if 1 < bound < inf:
        raise RecipeError(
            f"{program} accumulates messages of {codec}, whose error may be {bound:.3g} times the input: the copies"
            " that neighbours hold would diverge",
            '[[codec]] name = "top_k", or finer settings',
        )
    layout = exchange.layout and replace(exchange.layout, first_steps=())  # copies of frozen parameters follow as well
    return replace(exchange, codec=DeltaCodec(codec), layout=layout)


def require_single_message(program: str, exchange: Exchange, instead: str) -> None:
    """Raise if the codec can't encode an update as one message to one peer.

    Args:
        instead: name of a program that supports such codecs, for the hint.

    Raises:
        RecipeError: naming the codec.
    """
    if needs_collective(exchange.codec):
        raise RecipeError(
            f"{program} sends an update as one message to one peer, but {exchange.codec} needs collective"
            " communication of all workers",
            f'the program "{instead}", or [[codec]] name = "top_k"',
        )


def needs_collective(codec: Any) -> bool:
    """Return whether a codec, or one that it wraps, needs collective communication."""
    wrapped = (*getattr(codec, "parts", ()), *([codec.codec] if hasattr(codec, "codec") else []))
    return isinstance(codec, CollectiveCodec) or any(needs_collective(each) for each in wrapped)
