"""FedAdagrad: the Adagrad optimizer on the pseudo-gradients of rounds.

Source: Reddi et al., "Adaptive federated optimization", ICLR 2021, algorithm 2, which corrects no bias.
The default settings are not checked against the paper.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.trees import Tree, leaf
from quorate.training.outer_optimizers import require_positive, require_share


@dataclass(frozen=True)
class Adagrad:
    """FedAdagrad: step by m / (sqrt(v) + adaptivity), where v is the sum of the squared pseudo-gradients.

    Args:
        lr: the learning rate, eta in the paper.
        beta1: decay rate of the first moment m.
        adaptivity: positive term added to the square root of v, tau in the paper; v starts at its square.

    Raises:
        RecipeError: if a setting is out of its range.
    """

    lr: float = 0.01
    beta1: float = 0.0
    adaptivity: float = 1e-3
    elementwise: ClassVar[bool] = True  # `step` may get any slice of the parameters and of the state

    def __post_init__(self) -> None:
        require_positive("lr", self.lr, 0.01)
        require_share("beta1", self.beta1, 0.0)
        require_positive("adaptivity", self.adaptivity, 1e-3)

    def init(self, like: Tensor) -> Tree:
        """Start with m = 0 and v = adaptivity^2."""
        return {"mean": torch.zeros_like(like), "square": torch.full_like(like, self.adaptivity**2)}

    def step(self, parameters: Tensor, pseudo_gradient: Tensor, state: Tree) -> tuple[Tensor, Tree]:
        """Apply one FedAdagrad step to the parameters and moments in place; return the parameters and state."""
        mean = leaf(state, "mean").lerp_(pseudo_gradient, 1 - self.beta1)
        square = leaf(state, "square")
        square.addcmul_(pseudo_gradient, pseudo_gradient)
        parameters.addcdiv_(mean, square.sqrt().add_(self.adaptivity), value=-self.lr)
        return parameters, {"mean": mean, "square": square}
