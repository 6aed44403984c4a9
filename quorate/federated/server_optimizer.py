"""An ordinary optimizer on the server of a federation, where clients send gradients instead of changed parameters."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.core.trees import Tree, branch, leaf
from quorate.training.lr_schedules import LearningRate
from quorate.training.optimizer import Update


@dataclass(frozen=True)
class ServerOptimizer:
    """An optimizer as an `OuterOptimizer`, whose pseudo-gradient is the mean gradient.

    Args:
        update: the optimizer's step function.
        learning_rate: learning-rate schedule, as for one worker: the batch size does not depend on the number of
            clients.
    """

    update: Update
    learning_rate: LearningRate

    def init(self, like: Tensor) -> Tree:
        """Start with no step done."""
        return {"steps": torch.zeros((), dtype=torch.int64), "optimizer": {}}

    def step(self, parameters: Tensor, pseudo_gradient: Tensor, state: Tree) -> tuple[Tensor, Tree]:
        """Apply one optimizer step at the scheduled learning rate; return the new parameters and state."""
        steps, own = leaf(state, "steps"), branch(state, "optimizer")
        factor = self.learning_rate(int(steps), 1)
        parameters, own = self.update(parameters, pseudo_gradient, own, factor)
        return parameters, {"steps": steps + 1, "optimizer": own}
