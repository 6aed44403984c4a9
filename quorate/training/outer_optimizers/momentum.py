"""Outer SGD with momentum, heavy-ball or Nesterov; the defaults are those of DiLoCo.

Source: Douillard et al., "DiLoCo: distributed low-communication training of language models", arXiv 2311.08105, 2023,
section 2: Nesterov momentum 0.9 and learning rate 0.7. Heavy-ball on the server is FedAvgM: Hsu, Qi and Brown,
"Measuring the effects of non-identical data distribution for federated visual classification", 2019.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.trees import Tree, leaf
from quorate.training.outer_optimizers import require_positive, require_share


@dataclass(frozen=True)
class Momentum:
    """The step of torch.optim.SGD: b = momentum * b + g; x = x - lr * b, or, Nesterov, x - lr * (g + momentum * b).

    Args:
        lr: the learning rate.
        momentum: decay rate of the velocity b, from 0 to below 1.
        nesterov: whether to use Nesterov momentum instead of heavy-ball momentum.

    Raises:
        RecipeError: if lr is not positive, or momentum not in [0, 1).
    """

    lr: float = 0.7
    momentum: float = 0.9
    nesterov: bool = True
    elementwise: ClassVar[bool] = True  # `step` may get any slice of the parameters and of the state

    def __post_init__(self) -> None:
        require_positive("lr", self.lr, 0.7)
        require_share("momentum", self.momentum, 0.9)

    def init(self, like: Tensor) -> Tree:
        """Return the initial optimizer state: a zero momentum buffer shaped like `like`."""
        return {"momentum": torch.zeros_like(like)}

    def step(self, parameters: Tensor, pseudo_gradient: Tensor, state: Tree) -> tuple[Tensor, Tree]:
        """Apply one heavy-ball or Nesterov momentum step in place; return the parameters and state."""
        velocity = leaf(state, "momentum").mul_(self.momentum).add_(pseudo_gradient)
        direction = pseudo_gradient.add(velocity, alpha=self.momentum) if self.nesterov else velocity
        return parameters.sub_(direction, alpha=self.lr), {"momentum": velocity}
