"""The task of `large_rounds.py`, a model of any size, and an algorithm whose clients do not train."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from quorate.core.trees import Tree
from quorate.federated.algorithms import Averaging, Outcome, Work
from quorate.federated.local import Local
from quorate.tasks import Data, Task

WIDTH = 500
"""A layer has 1 MB."""


class Residual(nn.Linear):
    """A linear layer that keeps the scale of its input at any depth."""

    def forward(self, input: Tensor) -> Tensor:
        return input + 0.01 * super().forward(input)


def layers(*, megabytes: int = 500) -> Task:
    """Return a regression of 16 random samples by a model of so many MB."""
    x, y = torch.randn(2, 16, WIDTH, generator=torch.Generator().manual_seed(0))

    def make_model() -> nn.Module:
        return nn.Sequential(*(Residual(WIDTH, WIDTH, bias=False) for _ in range(megabytes)))

    return Task(make_model, nn.functional.mse_loss, Data(x, y), Data(x, y))


@dataclass(frozen=True)
class Shrink(Averaging):
    """Each client replies with a multiple of the parameters, so that a round has no local training."""

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        yield from ()
        return Outcome(memory, {"update": given["parameters"] * (0.01 * (local.client + 1))}, {})
