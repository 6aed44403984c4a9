"""Casts: codecs that send every entry as a floating-point number of fewer bits, which an all-reduce can sum."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.messages import Message, MessageProperties, require
from quorate.core.prng import StepContext
from quorate.exchange.codecs import Plain, Side, State
from quorate.exchange.codecs.common.quantizer import pieces


class Cast(Plain):
    """Base class of the codecs that cast updates to a smaller floating-point dtype.

    Entries are clamped to the dtype's maximum divided by the number of workers, so that no sum over all workers
    overflows; `error_feedback` keeps the difference.
    """

    dtype: ClassVar[torch.dtype]
    _independent_block: ClassVar[int] = 1

    def bound(self, d: int) -> float:
        """Return 1, the relative error of updates that are too small or too large for the dtype."""
        return 1.0 if d else 0.0

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Declare that rounding may increase the norm."""
        require(before.number == "real", f"{self} rounds real numbers, but is given something else", "put it first")
        return replace(before, l2_bound=before.l2_bound * (1 + torch.finfo(self.dtype).eps))

    def emits(self, like: Tensor) -> Message:
        """Return a template tensor with the update's length and the codec's dtype."""
        return (like.new_empty(len(like), dtype=self.dtype),)

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Clamp the update, and round it to the codec's dtype."""
        most = self.max_summable(at.size)
        return x.clamp_(-most, most).to(self.dtype), (), state

    def take(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Round the update to the codec's dtype chunk by chunk, and leave the rounding error in x."""
        (head,), most = self.emits(x), self.max_summable(at.size)
        for place, _, _ in pieces(len(x), 1, x.device):
            head[place] = x[place].clamp(-most, most)
            x[place].sub_(head[place])
        return head, (), state

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Cast the message back to the dtype of `like`."""
        return head.to(like.dtype)

    def add(self, total: Tensor, head: Tensor, side: Side, share: float, at: StepContext) -> None:
        """Add `share` times the message to `total`, chunk by chunk."""
        for place, _, _ in pieces(len(total), 1, total.device):
            total[place].add_(head[place], alpha=share)

    def max_summable(self, workers: int) -> float:
        """Return the largest value that `workers` workers can sum in this dtype without overflow.

        The value allows for rounding.
        """
        numbers = torch.finfo(self.dtype)
        return float(numbers.max / (workers * (1 + numbers.eps / 2) ** workers))
