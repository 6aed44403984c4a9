"""Tasks and a partition that a user could have written for Quorate 0.1, 0.2 or 0.3.

The loss is half the squared distance to a point that the samples name. A batch has one sample, and all factors are
powers of two, so that every machine computes the same bits.
"""

import torch
from torch import nn

from quorate.tasks import Data, Task, accuracy
from quorate.tasks.embeddings import SparseTask

WIDTH, SAMPLES = 4, 64
LABELS = torch.arange(SAMPLES) * 5 % 7 % WIDTH


class Shift(nn.Module):
    """Add the parameters to each sample."""

    def __init__(self):
        super().__init__()
        self.by = nn.Parameter(torch.zeros(WIDTH))

    def forward(self, x):
        return x + self.by


def distance(output, y):
    return (output - nn.functional.one_hot(y, WIDTH) * 4).square().sum(1).mean() / 2


def points() -> Task:
    """A model whose output is the same for all samples."""
    data = Data(torch.zeros(SAMPLES, WIDTH), LABELS)
    return Task(model=Shift, loss=distance, train=data, test=data, metrics={"accuracy": accuracy})


def table() -> SparseTask:
    """A table of three rows, of which each sample has one."""
    data = Data(torch.arange(SAMPLES)[:, None] % 3, LABELS)
    return SparseTask(
        rows=3,
        width=WIDTH,
        initial=lambda ids, rand: torch.zeros(len(ids), WIDTH),
        model=lambda rows, x: rows[x].sum(1),
        loss=distance,
        train=data,
        test=data,
        metrics={"accuracy": accuracy},
    )


def halving(data, size, rand):
    """Give the workers a half, a quarter, ... of the samples; the last two get equally many."""
    return list(torch.arange(len(data)).tensor_split([len(data) - (len(data) >> rank) for rank in range(1, size)]))
