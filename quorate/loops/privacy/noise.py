"""A party's share of the noise."""

from __future__ import annotations

import os
from math import sqrt

import numpy as np
import torch
from numpy.typing import NDArray

from quorate.privacy.secure_aggregation.common.masks import add_mask


def draw_noise(entries: int, deviation: float) -> NDArray[np.float64]:
    """Return Gaussian noise (entries,) of at most 8.3 deviations, which no seed and no restart repeats.

    AES stretches a new key from the system's generator, which is many times slower.
    """
    words = torch.zeros(entries, dtype=torch.int64, device="cpu")
    add_mask((words,), os.urandom(32))
    odd = words.bitwise_right_shift_(10).bitwise_or_(1)  # between -2^53 and 2^53, so float64 holds them exactly
    uniform = words.view(torch.float64).copy_(odd)  # in place, since new memory costs more than the arithmetic
    return uniform.mul_(2.0**-53).erfinv_().mul_(sqrt(2) * deviation).numpy()
