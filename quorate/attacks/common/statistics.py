"""Statistics of the honest updates, and helpers that keep forged updates finite."""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.prng import Rand

IN_CACHE = 1 << 16  # entries of the known updates that are held in float64 at a time
ON_DEVICES = 1 << 22  # the same, where each operation takes microseconds to start


def moments(known: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean and the standard deviation of every coordinate, the latter with m - 1 in the denominator.

    Args:
        known: (m, d), m >= 1.

    Returns:
        Two tensors (d,) of the dtype of `known`; the deviation of a single update is 0.
    """
    center, deviation = torch.empty_like(known[0]), torch.empty_like(known[0])
    for start, stop in blocks(known):
        rows = known[:, start:stop].double()
        mean = rows.mean(0)
        variance = (rows - mean).square_().sum(0).div_(max(1, len(known) - 1))  # torch.var takes ten times as long
        center[start:stop], deviation[start:stop] = mean, variance.sqrt_()
    return center, deviation


def blocks(known: Tensor) -> list[tuple[int, int]]:
    """Split the coordinates of updates (m, d) into cache-sized blocks, and return each block's (start, stop)."""
    m, d = known.shape
    length = max(1, (IN_CACHE if known.is_cpu else ON_DEVICES) // m)
    return [(start, min(start + length, d)) for start in range(0, d, length)]


def signs(rand: Rand, like: Tensor) -> Tensor:
    """Draw (d,) random signs, +1 or -1 with equal probability, the same on all devices."""
    bits = torch.randint(0, 2, like.shape, generator=rand.generator(), dtype=torch.int8)
    return bits.mul_(2).sub_(1).to(like.device, like.dtype)


def finite_(forged: Tensor) -> Tensor:
    """Clamp entries that overflowed to the largest number of their dtype, in place; NaN becomes 0."""
    return forged.nan_to_num_(nan=0.0)


def clamp_to_dtype(value: float, like: Tensor) -> float:
    """Clamp a value to the finite range of a tensor's dtype."""
    limit = torch.finfo(like.dtype).max
    return max(-limit, min(limit, value))
