"""Error feedback: the residual, the part of an update that a message leaves out, is added to the next update.

It wraps the codecs that follow it. With momentum, it accumulates each entry's velocity as the optimizer would have, and
resets the velocity of entries that were sent (momentum correction with factor masking); then turn off the optimizer's
own momentum.

A randomised codec's error may exceed the update: up to b > 1 times its squared norm, in expectation, and the residual
would grow from step to step. Then its message is scaled by 1 / (1 + b). That makes it a contraction: for an unbiased
codec C, ||x - C(x) / (1 + b)||^2 is at most b / (1 + b) times ||x||^2.

Source: Karimireddy et al., "Error feedback fixes SignSGD and other gradient compression schemes", ICML 2019, algorithm
1. Momentum correction and warm-up: Lin et al., "Deep gradient compression", ICLR 2018, sections 3.1 to 3.3. Scaling:
Beznosikov, Horvath, Richtarik and Safaryan, "On biased compression for distributed learning", JMLR 24, 2023. Decay:
Sarfi et al., "Communication efficient LLM pre-training with SparseLoCo", arXiv 2508.15706, 2025.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache
from math import inf
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Protocol, Self, cast

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.messages import Message, MessageProperties, Ragged, require
from quorate.core.prng import StepContext
from quorate.core.registry import ADDED
from quorate.core.trees import branch, leaf
from quorate.exchange.codecs import Codec, Side, State, describe_codec
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.common.properties import get_independent_block, keeps_residual
from quorate.exchange.codecs.common.sparsifier import Ratio, Sparsifier

if TYPE_CHECKING:
    from quorate.exchange.codecs.common.quantizer import Quantizer
    from quorate.exchange.encoding.segments import Segments

_FIRST_RATIO = 0.25  # of the source's warm-up, which ends at 0.001 after four more such factors


class SumTaker(Protocol):
    """A codec without state that can encode the sum of residual and update in one pass over their memory."""

    def take_sum(
        self, residual: Tensor, update: Tensor, at: StepContext, require_finite: Callable[[Tensor], None]
    ) -> tuple[Tensor, Side, bool] | None:
        """Add the update to the residual, encode the sum, and keep the rest as the residual, all in one pass.

        This equals `take(residual.add_(update))`.

        Args:
            residual: the residual (d,): float32, contiguous, on the CPU.
            update: the update, of the same form; it is donated, and may contain NaN or infinity.
            require_finite: a function that raises an error for the first non-finite entry of a tensor (d,). If the
                update may have one, it is called with the update or the sum.

        Returns:
            The head, the side, and whether the update has been set to zero; None if nothing was done.
        """


@dataclass(frozen=True)
class ErrorFeedback:
    """Add the residual to each update before it is encoded, and keep the new residual.

    Args:
        codec: the codec that encodes the sum of update and residual.
        momentum: momentum applied to the update, in place of the optimizer's own; from 0 (none) to below 1.
        warm_up: number of steps in which a sparsifier's ratio falls geometrically from a quarter to its own value.
        decay: the factor by which the residual is multiplied in each step; 0 keeps none, and SparseLoCo uses 0.95.
        warm_up_ratios: the sparsifier's ratios in equally long stages of the warm-up, in place of the geometric fall.
            GaussianK's authors use [0.015625, 0.004], for one epoch each.

    Raises:
        RecipeError: if a warm-up or momentum is set, but the codec is not a sparsifier that supports it, or if the
            warm-up has fewer steps than ratios.
    """

    codec: Codec
    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.0
    warm_up: Annotated[int, Field(ge=0)] = 0
    decay: Annotated[float, Field(ge=0, le=1)] = 1.0
    warm_up_ratios: Annotated[tuple[Ratio, ...], ADDED] = ()
    unbiased: ClassVar[bool] = False
    keeps_residual: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Reject a warm-up or momentum correction if the codec has no suitable sparsifier."""
        object.__setattr__(self, "warm_up_ratios", tuple(self.warm_up_ratios))  # a list can't be hashed
        stages = len(self.warm_up_ratios)
        if self.warm_up < stages:
            raise RecipeError(
                f"`warm_up_ratios` needs a step for each of its {stages} ratios, but `warm_up` is {self.warm_up}",
                f"warm_up = {100 * stages}",
            )
        if self.warm_up and not hasattr(find_sparsifier(self.codec), "ratio"):
            raise RecipeError(f"a warm-up lowers a sparsifier's ratio, but {self.codec} has none", "warm_up = 0")
        if self.momentum and find_sparsifier(self.codec) is None:
            raise RecipeError(
                f"momentum correction resets the velocity of entries that were sent, but {self.codec} sends all",
                "momentum = 0, and give the optimizer its momentum",
            )

    def __str__(self) -> str:
        return describe_codec(self)

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Return the codec's properties, for updates of unbounded norm."""
        require(
            before.aligned,
            "error_feedback keeps a residual for each coordinate, but is given other coordinates in every step",
            'put [[codec]] name = "error_feedback" first',
        )
        require(
            not self.codec.alone,
            f"{self.codec} needs to be the only codec, and keeps a residual of its own where it needs one",
            'leave out [[codec]] name = "error_feedback"',
        )
        require(
            not keeps_residual(self.codec),
            "error_feedback is listed twice, but the first one leaves no residual to the second",
            'leave out one [[codec]] name = "error_feedback"',
        )
        stages = (self.codec, *getattr(self.codec, "parts", ()))
        require(
            not any(getattr(each, "scaled", False) for each in stages),
            f"{self.codec} multiplies entries by so much that the residual grows from step to step",
            "scaled = false",
        )
        after = self.codec.wire(replace(before, l2_bound=inf))
        require(
            not after.noisy,
            "error_feedback would remove, in later steps, the noise that was added for privacy",
            'leave out [[codec]] name = "error_feedback"',
        )
        return after

    @property
    def _independent_block(self) -> int | None:
        """That of the wrapped codec, since each entry has its own residual."""
        return get_independent_block(self.codec)

    @property
    def alone(self) -> bool:
        """Whether the codec must be the only one."""
        return self.codec.alone

    def bound(self, d: int) -> float:
        """Return the wrapped codec's first-step bound b, adjusted if its messages are scaled.

        With scaled messages, the result is b / (1 + b), or 1 if the codec is biased.
        """
        codec = self._codec_at_step(0)
        bound = codec.bound(d)
        scale = _contraction_scale(codec, d)
        if scale == 1:
            return bound
        if codec.unbiased:
            return bound * scale
        return 1.0

    def laid_out(self, layout: Layout) -> Self:
        """Pass the layout on to the codec."""
        return replace(self, codec=self.codec.laid_out(layout))

    def init(self, like: Tensor) -> State:
        """Return a residual of zeros, and the codec's state."""
        state: dict[str, Tensor | State] = {"residual": torch.zeros_like(like), "codec": self.codec.init(like)}
        if self.momentum:
            state["momentum"] = torch.zeros_like(like)
        return state

    def emits(self, like: Tensor) -> Message:
        """Return what the codec emits; with a warm-up, messages of any length up to that of the largest ratio."""
        if not self.warm_up:
            return self.codec.emits(like)
        own = getattr(find_sparsifier(self.codec), "ratio", 1.0)
        largest_ratio = max(own, self._warm_up_ratio(0), *self.warm_up_ratios)
        longest = self._with_ratio(largest_ratio).emits(like)
        return Ragged(tensor.to("meta") for tensor in longest)

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Encode the sum of update and residual."""
        after: dict[str, Tensor | State] = {}
        if self.momentum:
            x = leaf(state, "momentum").mul_(self.momentum).add_(x)  # the velocity takes the place of the update
            after["momentum"] = x
        residual = leaf(state, "residual")
        codec = self._codec_at_step(at.step)
        if self.decay != 1:
            residual.mul_(self.decay)
        residual.add_(x)
        # `take` subtracts what the message holds: the rest is the new residual.
        head, side, codec_state = codec.take(residual, branch(state, "codec"), at)
        after["codec"] = codec_state
        scale = _contraction_scale(codec, len(x))
        if scale != 1:
            codec.add(residual, head.clone(), side, 1 - scale, at)
        if self.momentum:
            sent = entries(codec, head, side, x, at)[0]
            x[sent] = 0
        after["residual"] = residual
        return head, side, after

    def encode_in_one_pass(
        self,
        x: Tensor,
        state: State,
        at: StepContext,
        require_finite: Callable[[Tensor], None],
        segments: Segments = (),
    ) -> tuple[Tensor, Side, bool] | None:
        """Encode like `encode`, but read x and the residual from memory once, and change the state in place.

        See `SumTaker.take_sum` for arguments and result; None also if the codec or the tensors don't allow it.

        Args:
            segments: entries that x does not hold yet; only for a codec whose compiled kernels are loaded.
        """
        residual = leaf(state, "residual")
        codec = self._codec_at_step(at.step)
        # A subclass may encode in another way than the method that it would inherit.
        if "take_sum" not in vars(type(codec)):
            return None
        if self.momentum or self.decay != 1 or _contraction_scale(codec, len(x)) != 1:
            return None
        if not all(each.is_cpu and each.dtype == torch.float32 and each.is_contiguous() for each in (x, residual)):
            return None
        if segments:
            return cast("Any", codec).take_sum(residual, x, at, require_finite, segments)  # type: ignore[no-any-return]
        return cast("SumTaker", codec).take_sum(residual, x, at, require_finite)

    def take(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Encode x and set it to zero, since all of it is now in the message or in this codec's own residual."""
        head, side, state = self.encode(x, state, at)
        x.zero_()
        return head, side, state

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Decode a message with the wrapped codec, and apply the stabilising scale factor, if any."""
        codec = self._codec_at_step(at.step)
        decoded = codec.decode(head, side, like, at)
        scale = _contraction_scale(codec, len(like))
        if scale != 1:
            decoded.mul_(scale)
        return decoded

    def add(self, total: Tensor, head: Tensor, side: Side, share: float, at: StepContext) -> None:
        """Add a message to `total` with the wrapped codec, times `share` and the stabilising scale factor."""
        codec = self._codec_at_step(at.step)
        codec.add(total, head, side, share * _contraction_scale(codec, len(total)), at)

    def add_to_residual(self, state: State, indices: Tensor, values: Tensor) -> State:
        """Add entries that a collective dropped, (k,) indices and their values, to the residual, in place."""
        leaf(state, "residual").index_add_(0, indices, values)
        return state

    def _warm_up_ratio(self, step: int) -> float:
        """Return the sparsifier's ratio in a warm-up step: its stage's, or one between 0.25 and the sparsifier's."""
        if self.warm_up_ratios:
            stage = step * len(self.warm_up_ratios) // self.warm_up
            return self.warm_up_ratios[stage]
        sparsifier = find_sparsifier(self.codec)
        own: float = getattr(sparsifier, "ratio", 1.0)
        if own >= _FIRST_RATIO:
            return own
        progress = step / self.warm_up
        ratio: float = _FIRST_RATIO * (own / _FIRST_RATIO) ** progress
        return max(own, ratio)

    def _codec_at_step(self, step: int) -> Codec:
        """Return the wrapped codec for a step; during the warm-up, with a larger ratio."""
        if step >= self.warm_up:
            return self.codec
        return self._with_ratio(self._warm_up_ratio(step))

    def _with_ratio(self, ratio: float) -> Codec:
        """Return the wrapped codec with its sparsifier's ratio replaced."""
        if isinstance(self.codec, Chain):
            first, *rest = self.codec.parts
            return Chain((replace(first, ratio=ratio), *rest))  # type: ignore[type-var]
        return replace(self.codec, ratio=ratio)  # type: ignore[type-var]


@lru_cache(maxsize=256)
def _contraction_scale(codec: Codec, d: int) -> float:
    """Return the factor for a codec's messages that keeps its error below the update's norm; 1 for most codecs."""
    bound = codec.bound(d)
    diverges = bound > 1 or (bound == 1 and codec.unbiased)
    if diverges and bound < inf:
        return 1 / (1 + bound)
    return 1.0


def find_quantizer(codec: Codec, d: int) -> tuple[Quantizer, float] | None:
    """Return the quantiser that decodes a codec's messages of d entries, and their scale; None if there is none."""
    from quorate.exchange.codecs.common.quantizer import Quantizer  # which a run without codecs does not load

    scale = 1.0
    if keeps_residual(codec):
        codec = codec.codec
        scale = _contraction_scale(codec, d)
    if isinstance(codec, Quantizer) and type(codec).add is Quantizer.add:
        return codec, scale
    return None


def unwrap_codecs(codec: Codec) -> tuple[Codec, ...]:
    """Return the sequence of codecs inside a codec, unwrapping error feedback and chains."""
    if keeps_residual(codec):
        codec = codec.codec
    if isinstance(codec, Chain):
        return codec.parts
    return (codec,)


def find_sparsifier(codec: Codec) -> Sparsifier | None:
    """Return the sparsifier that a codec begins with; None if its first stage is not a sparsifier."""
    first = next(iter(unwrap_codecs(codec)), None)
    if isinstance(first, Sparsifier):
        return first
    return None


def entries(codec: Codec, head: Tensor, side: Side, like: Tensor, at: StepContext) -> tuple[Tensor, Tensor]:
    """Return the indices, int64 and ascending, and the values (k,) of the entries in a sparsifier's message."""
    if keeps_residual(codec):
        inner = codec._codec_at_step(at.step)
        indices, values = entries(inner, head, side, like, at)
        scale = _contraction_scale(inner, len(like))
        if scale != 1:
            values = values * scale
        return indices, values
    if isinstance(codec, Chain):
        return codec.entries(head, side, like, at)
    assert isinstance(codec, Sparsifier)
    return codec.decode_indices(head, side, like), head


def __getattr__(name: str) -> Any:
    """Build `EXAMPLES` lazily, when the law tests read them, since they import other codecs."""
    if name != "EXAMPLES":
        raise AttributeError(f"module `{__name__}` has no attribute `{name}`")
    from quorate.exchange.codecs.qsgd import Qsgd
    from quorate.exchange.codecs.top_k import TopK

    return (
        ErrorFeedback(TopK(0.1)),
        ErrorFeedback(TopK(0.1), momentum=0.9),
        ErrorFeedback(TopK(0.01), warm_up=2),
        ErrorFeedback(TopK(0.01), warm_up=2, warm_up_ratios=(0.1, 0.5)),
        ErrorFeedback(TopK(0.1), decay=0.5),
        ErrorFeedback(Qsgd(levels=1, block=8)),
    )
