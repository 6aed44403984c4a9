"""An image task whose model has skip connections and a shared activation."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

from quorate.tasks import Data, Task
from tests.tiny import randn


class Residual(nn.Module):
    """Connections past layers, a parameter of its own, and one ReLU for all layers."""

    def __init__(self):
        super().__init__()
        self.first, self.norm, self.relu = nn.Conv2d(1, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU()
        self.blocks = nn.ModuleList(nn.Conv2d(4, 4, 3, padding=1) for _ in range(3))
        self.scale, self.head = nn.Parameter(torch.ones(4, 1, 1)), nn.Linear(8, 3)

    def forward(self, x):
        n, _, height, width = x.shape
        if height != width:
            raise ValueError("no square")
        x = start = self.relu(self.norm(self.first(x)))
        for block in self.blocks:
            x = self.relu(block(x)) * self.scale + x
        return self.head(torch.cat([x, start], 1).mean((2, 3)).view(n, -1))


def pictures(model=Residual):
    data = Data(randn(48, 1, 4, 4), torch.arange(48) % 3)
    return Task(model, functional.cross_entropy, data, data)
