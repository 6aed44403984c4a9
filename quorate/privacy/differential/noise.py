"""The Gaussian mechanism on floating-point numbers.

Floating-point numbers are not real numbers: the low bits of `value + noise` can reveal the value (Mironov, "On
significance of the least significant bits for differential privacy", CCS 2012). So value and noise are both rounded to
multiples of one power of 2 before they are added. The result lies on the same grid whatever the value, and equals the
rounding of an ideal Gaussian mechanism's result, which reveals no more than that result itself.

Two differences to real numbers remain, and are not accounted for: the normal numbers have 53 random bits, and end at
8.6 standard deviations; and the sum of the updates, before it comes here, is rounded to the precision of its own dtype.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

from quorate.privacy.differential.randomness import Randomness, normal

_GRID_BITS = 24  # of the standard deviation; the grid changes a client's norm by less than 1e-3 of it at d = 2^28
_PIECE = 1 << 20  # entries, to bound the memory


def grid(deviation: float) -> float:
    """Return the grid spacing, a power of 2, to which values and noise with this standard deviation are rounded."""
    return 2.0 ** (math.floor(math.log2(deviation)) - _GRID_BITS)


def add_gaussian(values: Tensor, deviation: float, random: Randomness) -> None:
    """Add independent Gaussian noise to values (d,), in place.

    Args:
        deviation: standard deviation of the noise; 0: the values stay as they are.
    """
    if deviation == 0:
        return
    unit = grid(deviation)
    for piece in values.split(_PIECE):
        noise = torch.from_numpy(np.rint(normal(len(piece), random) * (deviation / unit)))
        on_grid = (piece.to("cpu", torch.float64) / unit).round_().add_(noise).mul_(unit)
        piece.copy_(on_grid)
