"""A task that a user has written for Quorate 0.5.

A sample moves some of the parameters towards its target. So the workers' mean depends on when they merge their changes.
With a learning rate of 0.5 and batches of one sample, all numbers are small multiples of powers of two, so that nothing
is rounded: every machine computes the same bits.
"""

import torch
from torch import nn

from quorate.tasks import Data, Task

WIDTH = 8


class Scale(nn.Module):
    """Multiply each sample by the parameters."""

    def __init__(self):
        super().__init__()
        self.by = nn.Parameter(torch.zeros(WIDTH))

    def forward(self, x):
        return x * self.by


def distance(output, y):
    return (output - y).square().sum(1).mean() / 2


def masked_points() -> Task:
    """Samples of zeros and ones, with small integers as targets."""
    numbers = torch.arange(64 * WIDTH).reshape(64, WIDTH)
    data = Data((numbers % 3 > 0).float(), (numbers * 5 % 7 - 3).float())
    return Task(Scale, distance, data, data, {})
