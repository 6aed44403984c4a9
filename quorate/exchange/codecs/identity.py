"""Identity: send the update as it is."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.messages import MessageProperties
from quorate.core.prng import StepContext
from quorate.exchange.codecs import Plain, Side, State


@dataclass(frozen=True)
class Identity(Plain):
    """No compression; encoding and decoding copy nothing."""

    unbiased: ClassVar[bool] = True
    sends_unchanged: ClassVar[bool] = True  # recipes leave such a codec out

    def bound(self, d: int) -> float:
        """Return the error bound 0, since nothing is lost."""
        return 0.0

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Return the properties unchanged."""
        return before

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Return the update itself."""
        return x, (), state

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Return the head itself."""
        return head
