"""Parts that a user has written for Quorate 0.3.

The loss is half the squared distance to a point that the samples name, and a layer adds its parameters. With a learning
rate of 0.5, all numbers are small multiples of powers of two, so that nothing is rounded: every machine computes the
same bits.
"""

import os
import time
from dataclasses import dataclass

import torch
from torch import nn

from quorate.core.trees import leaf
from quorate.federated.algorithms import Averaging, Outcome
from quorate.tasks import Data, Task, accuracy

WIDTH = 8


class Shift(nn.Module):
    """Add the parameters to each sample."""

    def __init__(self):
        super().__init__()
        self.by = nn.Parameter(torch.zeros(WIDTH))

    def forward(self, x):
        return x + self.by


def distance(output, y):
    time.sleep(float(os.environ.get("SECONDS_PER_LOSS", 0)))  # leaves time to kill a run in its middle
    return (output - nn.functional.one_hot(y, WIDTH) * 4).square().sum(1).mean() / 2


def points(*, n: int = 64) -> Task:
    """A model whose output is the same for all samples."""
    data = Data(torch.zeros(n, WIDTH), torch.arange(n) * 5 % WIDTH * (torch.arange(n) % 3 > 0))
    return Task(Shift, distance, data, data, {"accuracy": accuracy})


@dataclass(frozen=True)
class Halfway(Averaging):
    """Federated averaging in which a client starts between the server's parameters and its own last start."""

    def client(self, memory, given, local):
        server = given["parameters"]
        start = (server + leaf(memory, "parameters")) / 2 if memory else server
        trained = yield local.work(start)
        return Outcome({"parameters": start}, {"update": server - trained.parameters}, {})
