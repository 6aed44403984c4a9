"""Tasks for audits of split learning: words, which are no numbers, and digits for a model of three linear layers."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn
from torch.nn import functional

from quorate.tasks import Data, Task
from quorate.tasks.digits import digits


def words():
    data = Data(torch.arange(40).view(20, 2) % 7, torch.arange(20) % 2)
    return Task(
        lambda: nn.Sequential(nn.Embedding(7, 3), nn.Flatten(), nn.Linear(6, 2)), functional.cross_entropy, data, data
    )


def deep_digits():
    layers = lambda: [nn.Linear(64, 48), nn.ReLU(), nn.Linear(48, 32), nn.ReLU(), nn.Linear(32, 10)]  # noqa: E731
    return replace(digits(), model=lambda: nn.Sequential(*layers()))
