"""A model and a task file for split learning."""

from __future__ import annotations

from torch import nn

TASK = """
import os
import time

import torch
from torch import nn
from torch.nn import functional

from quorate.core.prng import Rand
from quorate.tasks import Data, Task, accuracy


def loss(output, y):
    time.sleep(float(os.environ.get("SECONDS_PER_LOSS", 0)))
    return functional.cross_entropy(output, y)


def model():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))


def blobs():
    y = torch.arange(120) % 3
    x = 2 * y[:, None] + torch.randn(120, 4, generator=Rand(0).fold("x").generator())
    return Task(model, loss, Data(x[:90], y[:90]), Data(x[90:], y[90:]), {"accuracy": accuracy})
"""


def deep():
    return nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Linear(9, 7), nn.ReLU(inplace=True), nn.Linear(7, 3))
