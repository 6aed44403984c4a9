"""A few numbers by which a server tells whether parties have validated the same weights.

A checksum would not do. Parties that share gradients each run the optimizer, which may round differently.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import cache
from math import dist, isfinite, sqrt

import torch
from torch import Tensor

_PROJECTIONS = 8
_ROUNDING = 1e-5  # of the weights' length; a step at a rate for fine-tuning moves them ten times as far


@cache
def _draw_signs(entries: int) -> Tensor:
    draws = random.Random(0)  # whose numbers are the same in all versions of Python and PyTorch
    signs = [1.0 if draws.random() < 0.5 else -1.0 for _ in range(_PROJECTIONS * entries)]
    return torch.tensor(signs, dtype=torch.float64, device="cpu").view(_PROJECTIONS, entries)


def compute_fingerprint(sample: Tensor) -> tuple[float, ...]:
    """Return the length of a sample (k,) of the weights, and its random projections; none if these are not finite."""
    values = sample.cpu().double()
    numbers = (float(values.norm()), *(_draw_signs(len(values)) @ values).tolist())
    return numbers if all(map(isfinite, numbers)) else ()


def are_same_weights(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether two fingerprints differ only by rounding."""
    if not first or len(first) != len(second):
        return False
    return dist(first[1:], second[1:]) / sqrt(_PROJECTIONS) <= _ROUNDING * first[0]
