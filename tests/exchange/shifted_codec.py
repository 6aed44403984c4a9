"""A stateful codec whose messages decode correctly only with their sender's rank."""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from quorate.core.messages import MessageProperties
from quorate.core.prng import StepContext
from quorate.exchange.codecs import Plain, Side, State


@dataclass(frozen=True)
class Shifted(Plain):
    """Add noise that the receiver takes off again: it must know who made the message, and counts its calls."""

    summable: bool = False

    def wire(self, before: MessageProperties) -> MessageProperties:
        return replace(before, summable=self.summable)

    def init(self, like: Tensor) -> State:
        return {"calls": torch.zeros(())}

    def emits(self, like: Tensor) -> tuple[Tensor, ...]:
        return (like, like.new_empty(1))

    def noise(self, like: Tensor, at: StepContext) -> Tensor:
        return torch.randn(like.shape, generator=at.own.generator(), dtype=like.dtype)

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        return x + self.noise(x, at), (x.new_zeros(1),), {"calls": state["calls"] + 1}

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        return head - self.noise(like, at)
