"""The digits of `digits`, classified by a convolutional network, whose first layers are small and cheap to compute."""

from __future__ import annotations

from dataclasses import replace

from torch import nn

from quorate.tasks import Data, Task
from quorate.tasks.digits import digits


def digits_cnn() -> Task:
    """Classify digits with two convolutions of 3 x 3 and a hidden layer of 128; 141,930 parameters.

    Returns:
        A task with x (n, 1, 8, 8), float32 in [0, 1], and y (n,), int64.
    """
    flat = digits()
    train, test = (Data(part.x.view(-1, 1, 8, 8), part.y) for part in (flat.train, flat.test))
    return replace(flat, model=_build_model, train=train, test=test)


def _build_model() -> nn.Module:
    """Build a CNN with two convolutional and two linear layers, (n, 1, 8, 8) -> (n, 10)."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(16, 64, 3, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(64 * 4 * 4, 128),
        nn.ReLU(),
        nn.Linear(128, 10),
    )
