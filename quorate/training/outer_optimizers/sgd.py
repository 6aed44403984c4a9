"""Outer SGD: a step towards the mean of the workers' parameters; with learning rate 1, the mean itself.

Source: Reddi et al., "Adaptive federated optimization", ICLR 2021, algorithm 1 with SGD as the server's optimizer.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.trees import Tree
from quorate.training.outer_optimizers import require_positive


@dataclass(frozen=True)
class Sgd:
    """x = x - lr * g, where g is the pseudo-gradient.

    Args:
        lr: the learning rate.

    Raises:
        RecipeError: if lr is not positive.
    """

    lr: float = 1.0
    elementwise: ClassVar[bool] = True  # `step` may get any slice of the parameters and of the state

    def __post_init__(self) -> None:
        require_positive("lr", self.lr, 1.0)

    def init(self, like: Tensor) -> Tree:
        """Return an empty optimizer state."""
        return {}

    def step(self, parameters: Tensor, pseudo_gradient: Tensor, state: Tree) -> tuple[Tensor, Tree]:
        """Subtract `lr` times the pseudo-gradient in place; return the parameters and the unchanged state."""
        return parameters.sub_(pseudo_gradient, alpha=self.lr), state
