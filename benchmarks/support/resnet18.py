"""ResNet-18 with batch normalisation on the CIFAR-10 subset, as a project writes it.

Source: He, Zhang, Ren and Sun, "Deep residual learning for image recognition", CVPR 2016, table 1, 18 layers; images of
32 x 32 pixels go through its first convolution and pooling as they are.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from torch import Tensor, nn
from torch.nn import functional

from quorate.tasks import Task
from quorate.tasks.cifar10 import cifar10


class Block(nn.Module):
    """Two convolutions with a skip connection."""

    def __init__(self, before: int, after: int, stride: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(before, after, 3, stride, 1, bias=False)
        self.bn1 = nn.BatchNorm2d(after)
        self.conv2 = nn.Conv2d(after, after, 3, 1, 1, bias=False)
        self.bn2 = nn.BatchNorm2d(after)
        self.shortcut = nn.Sequential()
        if stride != 1 or before != after:
            self.shortcut = nn.Sequential(nn.Conv2d(before, after, 1, stride, bias=False), nn.BatchNorm2d(after))

    def forward(self, x: Tensor) -> Tensor:
        """Return the sum of the input and what the convolutions make of it."""
        residual = self.bn2(self.conv2(functional.relu(self.bn1(self.conv1(x)))))
        return functional.relu(residual + self.shortcut(x))


def resnet18() -> nn.Module:
    """Return the network, with ten classes: 11.2 million parameters."""
    blocks, before = [], 64
    for stage, after in enumerate((64, 128, 256, 512)):
        blocks += [Block(before, after, 1 if stage == 0 else 2), Block(after, after, 1)]
        before = after
    return nn.Sequential(
        nn.Conv2d(3, 64, 7, 2, 3, bias=False),
        nn.BatchNorm2d(64),
        nn.ReLU(),
        nn.MaxPool2d(3, 2, 1),
        *blocks,
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(512, 10),
    )


def task(*, data: Path | None = None, file: str = "cifar10/cifar10_jpeg_12k.npz") -> Task:
    """Classify the images of a CIFAR-10 subset."""
    return replace(cifar10(data=data, file=file), model=resnet18)
