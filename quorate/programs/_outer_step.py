"""A step of an outer optimizer on all parameters, or on a part of them."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from quorate.core.trees import Tree
from quorate.training.outer_optimizers import OuterOptimizer, outer_step


@dataclass(frozen=True)
class OuterStep:
    """A step on one fragment of the parameters, in place; an empty state is the initial one.

    Args:
        start: the fragment's first entry.
        stop: the entry after its last one.
        buffers: number of its last entries that are a model's buffers.
    """

    optimizer: OuterOptimizer
    start: int
    stop: int
    buffers: int

    def __call__(self, parameters: Tensor, gradient: Tensor, state: Tree) -> tuple[Tensor, Tree]:
        """Step the outer optimizer in place on `parameters[start:stop]`; return all parameters and the state."""
        fragment = parameters[self.start : self.stop]
        state = state or self.optimizer.init(fragment)
        _, state = outer_step(self.optimizer, fragment, gradient, state, self.buffers)
        return parameters, state
