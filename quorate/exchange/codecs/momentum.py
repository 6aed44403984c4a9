"""Worker momentum: send a running mean of the updates, in which attacks can't hide behind the noise of one batch.

Source: Karimireddy, He and Jaggi, "Learning from history for Byzantine robust optimization", ICML 2021, algorithm 2.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.messages import MessageProperties
from quorate.core.prng import StepContext
from quorate.core.trees import leaf
from quorate.exchange.codecs import Plain, Side, State


@dataclass(frozen=True)
class Momentum(Plain):
    """Send the running mean m <- beta m + (1 - beta) x of the updates x, starting from m = 0.

    Honest updates then differ less, so that robust aggregators withstand more. Leave out the optimizer's own momentum.

    Args:
        beta: the weight of the previous mean, from 0 to below 1.

    Raises:
        RecipeError: if beta is out of range.
    """

    beta: Annotated[float, Field(ge=0, lt=1)] = 0.9

    def __post_init__(self) -> None:
        if not 0 <= self.beta < 1:
            raise RecipeError(f"`beta` must be from 0 to below 1; got {self.beta}", "beta = 0.9")

    def init(self, like: Tensor) -> State:
        """Return a running mean of 0."""
        return {"momentum": like.new_zeros(like.shape)}

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Return the properties unchanged."""
        return before

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Return the new running mean."""
        mean = leaf(state, "momentum").lerp(x, 1 - self.beta)
        return mean.clone(), (), {"momentum": mean}

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Return the head itself."""
        return head
