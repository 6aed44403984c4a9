"""The plain PyTorch loop from which the matrix takes its expected values."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector


def flatten(model: nn.Module) -> Tensor:
    """Return a copy of all parameters (d,)."""
    return parameters_to_vector(model.parameters()).detach().double()


@dataclass(frozen=True)
class PlainLoop:
    """Full-batch training on one machine.

    Args:
        make_optimizer: (model, lr) -> (optimizer, scheduler or None).
        factor: The factor of the learning rate in each step.
        unfreeze: The first step in which a layer is trained, by its name.
        repeats: The number of updates in a step, which is a round in a federation.
    """

    make_optimizer: Callable = lambda model, lr: (torch.optim.SGD(model.parameters(), lr), None)
    scheduler_interval: int = 1
    clip_norm: float | None = None
    factor: Callable[[int], float] = lambda step: 1.0
    unfreeze: Mapping[str, int] = field(default_factory=dict)
    repeats: int = 1

    def train(self, model: nn.Module, x: Tensor, y: Tensor, lr: float, steps: int, lifetime: int = 0) -> Tensor:
        """Return each step's change of the parameters (steps, d); the optimizer is reset every `lifetime` steps."""
        optimizer, scheduler = self.make_optimizer(model, lr)
        stepped = [each for group in optimizer.param_groups for each in group["params"]]
        models = [flatten(model)]
        for step in range(steps):
            for name, first in self.unfreeze.items():
                model.get_submodule(name).requires_grad_(step >= first)
            if lifetime and step % lifetime == 0:
                optimizer.state.clear()
            rates = [group["lr"] for group in optimizer.param_groups]
            for group in optimizer.param_groups:
                group["lr"] *= self.factor(step)
            for _ in range(self.repeats):
                model.zero_grad()
                functional.cross_entropy(model(x), y).backward()
                if self.clip_norm is not None:
                    assert nn.utils.clip_grad_norm_(stepped, self.clip_norm) > self.clip_norm
                optimizer.step()
            for group, rate in zip(optimizer.param_groups, rates, strict=True):
                group["lr"] = rate
            if scheduler is not None and (step + 1) % self.scheduler_interval == 0:
                scheduler.step()
            models.append(flatten(model))
        return torch.stack(models).diff(dim=0)
