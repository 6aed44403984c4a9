"""Outer (server) optimizers: the mean change of the workers' parameters is used as a pseudo-gradient.

An outer optimizer is a frozen dataclass in a file of its name: `training/outer_optimizers/yogi.py` holds `Yogi`. Its
settings have defaults. The pseudo-gradient is the parameters before a round minus the mean of the workers' parameters
after it, so that plain gradient descent with learning rate 1 gives the mean itself. It is minus the Delta of the
source. A class that declares `elementwise = True` treats each entry on its own, so DiLoCo steps it bucket by bucket.

Source: Reddi et al., "Adaptive federated optimization", ICLR 2021, algorithms 1 and 2.
"""

from __future__ import annotations

from typing import Protocol

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.trees import Tree


class OuterOptimizer(Protocol):
    """Updates the common parameters once per round."""

    def init(self, like: Tensor) -> Tree:
        """Return the initial state for parameters like these, of shape (d,)."""

    def step(self, parameters: Tensor, pseudo_gradient: Tensor, state: Tree) -> tuple[Tensor, Tree]:
        """Step once, in place: the parameters and the tensors of the state are written to and returned.

        Args:
            parameters: the flat parameters (d,), donated.
            pseudo_gradient: the parameters before the round minus the workers' mean after it, (d,); read-only.
            state: the optimizer's state, donated.
        """


def outer_step(
    optimizer: OuterOptimizer, parameters: Tensor, pseudo_gradient: Tensor, state: Tree, buffers: int
) -> tuple[Tensor, Tree]:
    """Apply an outer optimizer's step in place, but set buffers to the plain average; see `OuterOptimizer.step`.

    Args:
        buffers: number of trailing entries that are a model's buffers, such as running statistics; they get no momentum
            or learning rate.
    """
    if not buffers:
        return optimizer.step(parameters, pseudo_gradient, state)
    average = parameters[-buffers:] - pseudo_gradient[-buffers:]
    parameters, state = optimizer.step(parameters, pseudo_gradient, state)
    parameters[-buffers:] = average
    return parameters, state


def require_positive(name: str, value: float, example: float) -> None:
    """Raise RecipeError unless a setting is positive."""
    if not value > 0:
        raise RecipeError(f"`{name}` must be positive; got {value}", f"{name} = {example}")


def require_share(name: str, value: float, example: float) -> None:
    """Raise RecipeError unless a setting is in [0, 1)."""
    if not 0 <= value < 1:
        raise RecipeError(f"`{name}` must be in [0, 1); got {value}", f"{name} = {example}")
