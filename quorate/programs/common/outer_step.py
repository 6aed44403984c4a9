"""A step of an outer optimizer on all parameters, or on a part of them."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from quorate.core.flat_views import load_state, store_state, write_slice
from quorate.core.trees import Tree
from quorate.training.outer_optimizers import OuterOptimizer, outer_step


@dataclass(frozen=True)
class OuterStep:
    """A step on one fragment of the parameters, in place; an empty state is the initial one.

    Args:
        start: the fragment's first entry.
        stop: the entry after its last one.
        buffers: number of the gradient's last entries that are a model's buffers.
        offset: the entry of the fragment at which the gradient begins, if it is that of one bucket.
    """

    optimizer: OuterOptimizer
    start: int
    stop: int
    buffers: int
    offset: int = 0

    def __call__(self, parameters: Tensor, gradient: Tensor, state: Tree) -> tuple[Tensor, Tree]:
        """Step the outer optimizer in place on `parameters[start:stop]`; return all parameters and the state."""
        fragment = parameters[self.start : self.stop]
        state = state or self.optimizer.init(fragment)
        bucket = slice(self.offset, self.offset + len(gradient))
        state_place = bucket if len(gradient) < len(fragment) else None
        values = fragment[bucket].to(gradient)
        part = load_state(state, state_place, fragment.dtype, gradient)
        _, part = outer_step(self.optimizer, values, gradient, part, self.buffers)
        write_slice(fragment, bucket, values)
        return parameters, store_state(state, state_place, part)


def is_elementwise(optimizer: OuterOptimizer) -> bool:
    """Return whether an optimizer can step one bucket at a time; a subclass must declare that again."""
    return bool(vars(type(optimizer)).get("elementwise"))
