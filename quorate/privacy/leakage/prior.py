"""The adversary's prior about private samples: moments, value range and shape of public samples of the same kind."""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.core.prng import Rand


@dataclass(frozen=True)
class Prior:
    """Public samples and their statistics.

    Args:
        x: (m, ...), public inputs.
        y: (m, ...), their targets.
        mean: (...), the mean of the inputs.
        std: (...), the standard deviation of each entry.
        low: the smallest value of an entry.
        high: the largest value of an entry.
    """

    x: Tensor
    y: Tensor
    mean: Tensor
    std: Tensor
    low: float
    high: float

    @classmethod
    def from_samples(cls, x: Tensor, y: Tensor) -> Prior:
        """Compute the prior from public inputs (m, ...) and their targets."""
        values = x.double()
        return cls(x, y, values.mean(0), values.std(0, correction=0), float(values.min()), float(values.max()))

    @property
    def peak(self) -> float:
        """The largest minus the smallest value."""
        return max(self.high - self.low, 1e-12)

    @property
    def picture(self) -> tuple[int, int, int] | None:
        """The shape (channels, height, width) if the samples are images; None otherwise.

        Rows of 64 values or more that fill a square, such as the 784 of MNIST, count as images.
        """
        shape = self.mean.shape
        if len(shape) == 3:
            return shape[0], shape[1], shape[2]
        side = math.isqrt(shape.numel())
        return (1, side, side) if len(shape) == 1 and side >= 8 and side**2 == shape.numel() else None

    def draw(self, *count: int, rand: Rand) -> Tensor:
        """Draw Gaussian starting values (*count, ...) with the mean and standard deviation of the public samples."""
        noise = torch.randn(*count, *self.mean.shape, generator=rand.generator(), dtype=torch.float64)
        return self.mean + noise * self.std.mean()
