"""Random-k sparsification: send k random entries, the same on all workers.

No indices are sent, and messages are summed by an all-reduce, like dense updates that are d / k times as short.

Source: Stich, Cordonnier and Jaggi, "Sparsified SGD with memory", NeurIPS 2018, definition 2.1; scaled, Wangni, Wang,
Liu and Zhang, "Gradient sparsification for communication-efficient distributed optimization", NeurIPS 2018, with equal
probabilities. Biased; use it inside `error_feedback`. With `scaled`, it is unbiased; use it without.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import ClassVar

from torch import Tensor

from quorate.core.messages import Message, MessageProperties, require
from quorate.core.prng import StepContext
from quorate.exchange.codecs import Plain, Side, State
from quorate.exchange.codecs.common.sparsifier import Ratio, count, draw_distinct


@dataclass(frozen=True)
class RandomK(Plain):
    """Send k random entries, the same on all workers, new ones in every step.

    Args:
        ratio: the fraction of the entries that is sent, k / d.
        scaled: whether to multiply the entries by d / k, which makes the codec unbiased.
    """

    ratio: Ratio = 0.001
    scaled: bool = False
    encoding_time: ClassVar[tuple[float, float]] = (145e-6, 1.1e-9)  # seconds per call and per entry

    @property
    def unbiased(self) -> bool:  # type: ignore[override]
        """Whether the codec is unbiased, which it is if entries are scaled or all are sent."""
        return self.scaled or self.ratio == 1

    def bound(self, d: int) -> float:
        """Return the error bound 1 - k / d, or d / k - 1 if scaled: the expected relative error of any update."""
        kept = count(self.ratio, d) / d if d else 1.0
        return 1 / kept - 1 if self.scaled else 1 - kept

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Declare that messages can be summed, and, if scaled, have an unbounded norm."""
        require(before.number == "real", "random_k selects real numbers, but is given something else", "put it first")
        return replace(before, l2_bound=math.inf) if self.scaled else before

    def emits(self, like: Tensor) -> Message:
        """Return a tensor like the k values."""
        return (like.new_empty(count(self.ratio, len(like))),)

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Return the drawn entries."""
        return x[self._draw_indices(x, at)].mul_(self._scale(len(x))), (), state

    def take(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Return the drawn entries, and leave the others in x; O(k)."""
        drawn = self._draw_indices(x, at)
        own = x[drawn]
        sent = own * self._scale(len(x))
        x[drawn] = own - sent
        return sent, (), state

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Return a vector with the sent entries; all others are zero."""
        return like.new_zeros(len(like)).scatter_(0, self._draw_indices(like, at), head)

    def add(self, total: Tensor, head: Tensor, side: Side, share: float, at: StepContext) -> None:
        """Add `share` times the message's entries to `total`, in O(k)."""
        total.index_add_(0, self._draw_indices(total, at), head, alpha=share)

    def _scale(self, d: int) -> float:
        """Return the factor of the sent entries: d / k if scaled, otherwise 1."""
        return d / count(self.ratio, d) if self.scaled and d else 1.0

    def _draw_indices(self, like: Tensor, at: StepContext) -> Tensor:
        """Draw this step's k random indices, which are the same on all workers."""
        d = len(like)
        return draw_distinct(count(self.ratio, d), d, at.shared.fold("random_k", d)).to(like.device)


EXAMPLES = (RandomK(0.1), RandomK(0.1, scaled=True), RandomK(1.0))
