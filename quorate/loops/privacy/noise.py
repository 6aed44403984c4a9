"""A party's share of the noise."""

from __future__ import annotations

import os

import numpy as np
from numpy.typing import NDArray

from quorate.privacy.differential.randomness import normal


def draw_noise(entries: int, deviation: float) -> NDArray[np.float64]:
    """Return Gaussian noise (entries,) from the system's generator, so that no seed and no restart repeats it."""
    return normal(entries, os.urandom) * deviation
