"""MNIST with the network of TensorFlow Privacy's tutorials, as a task for `differential_privacy.py`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from torch import Tensor, nn
from torch.nn import functional

from quorate.tasks import Task
from quorate.tasks.mnist import mnist


class SamePadding(nn.Module):
    """Zeros around an image of 28 x 28, such that a kernel of 8 with a stride of 2 yields 14 x 14."""

    def forward(self, x: Tensor) -> Tensor:
        return functional.pad(x, (3, 3, 3, 3))


def mnist_dp_cnn(*, data: Path | None = None) -> Task:
    """Classify digits with 26,010 parameters; the weights begin as Keras draws them."""
    return replace(mnist(data=data, model="cnn"), model=_build)


def _build() -> nn.Module:
    layers: list[nn.Module] = [
        SamePadding(), nn.Conv2d(1, 16, 8, stride=2), nn.ReLU(), nn.MaxPool2d(2, stride=1),
        nn.Conv2d(16, 32, 4, stride=2), nn.ReLU(), nn.MaxPool2d(2, stride=1),
        nn.Flatten(), nn.Linear(512, 32), nn.ReLU(), nn.Linear(32, 10),
    ]  # fmt: skip
    for layer in layers:
        if isinstance(layer, nn.Conv2d | nn.Linear):
            nn.init.xavier_uniform_(layer.weight)
            nn.init.zeros_(layer.bias)
    return nn.Sequential(*layers)
