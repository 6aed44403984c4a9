"""Distributed discrete Gaussian noise: each client adds a part, so that the sum has just as much noise as needed.

Secure aggregation adds up integers modulo a power of 2. A client adds its part of the noise before its update is
masked, so that nobody, not even the server, ever reads a sum without noise. The sum of k independent discrete Gaussians
of variance v is not exactly a discrete Gaussian of variance k v, but from a standard deviation of 4 on the two can't be
told apart: their difference, 10 k exp(-pi^2 v) in the paper's bound, is below 1e-60.

Sources: Canonne, Kamath and Steinke, "The discrete Gaussian for differential privacy", NeurIPS 2020, algorithm 3;
Kairouz, Liu and Steinke, "The distributed discrete Gaussian mechanism for federated learning with secure aggregation",
ICML 2021, theorem 1.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.privacy.differential.randomness import Randomness, uniform

_LEAST = 4.0  # units
_TAIL = 7.0  # standard deviations, which one entry in 10^11 exceeds
_PIECE = 1 << 20


def discrete_gaussian(count: int, deviation: float, random: Randomness) -> NDArray[np.int64]:
    """Sample `count` integers k from the discrete Gaussian, with probability proportional to exp(-k^2 / (2 sd^2)).

    By rejection from the discrete Laplace distribution. The paper's sampler uses exact fractions; this one uses numbers
    of 53 random bits, so that probabilities differ by a relative error of about 2^-50, and none exceeds 36 deviations.
    """
    scale = math.floor(deviation) + 1
    found, missing = list[NDArray[np.int64]](), count
    while missing > 0:
        tries = missing + missing // 2 + 16
        magnitude = np.floor(-scale * np.log(uniform(tries, random)))
        negative = (np.frombuffer(random(tries), dtype=np.uint8) & 1).astype(bool)
        accepted = uniform(tries, random) <= np.exp(-np.square(magnitude - deviation**2 / scale) / (2 * deviation**2))
        accepted &= ~(negative & (magnitude == 0))  # else 0 would be counted twice
        found.append(np.where(negative, -magnitude, magnitude)[accepted][:missing].astype(np.int64))
        missing -= len(found[-1])
    return np.concatenate(found) if found else np.empty(0, np.int64)


def part_deviation(noise_multiplier: float, clip_norm: float, units: float, d: int, clients: int) -> float:
    """Return the standard deviation of the noise that each client adds, in units of its integers.

    Args:
        noise_multiplier: standard deviation of the noise of a sum, in multiples of a client's largest norm.
        clip_norm: the maximum norm of an update, before it is multiplied by `units` and rounded.
        units: the fixed-point scale, i.e. integer units per 1.0.
        d: number of entries of an update. Rounding them adds at most sqrt(d) / 2 to its norm, which is accounted for.
        clients: minimum number of clients in a sum: their noise alone suffices, whoever else drops out.

    Raises:
        RecipeError: if it would be so small that the sum is not a discrete Gaussian.
    """
    deviation = noise_multiplier * (clip_norm * units + math.sqrt(d) / 2) / math.sqrt(clients)
    if 0 < deviation < _LEAST:
        raise RecipeError(
            f"the noise of each client has a standard deviation of {deviation:.2g} units of the protected updates, but"
            f" needs at least {_LEAST:g}",
            "raise `bits`, or lower `value_range`, in [privacy]",
        )
    return deviation


def noise_terms(noise_multiplier: float, terms: int, clients: int) -> int:
    """Return the headroom that a secure sum needs so that its noise does not overflow, counted in extra updates.

    Args:
        terms: number of updates in the sum.
        clients: minimum number of clients in a sum; see `part_deviation`.
    """
    return math.ceil(_TAIL * noise_multiplier * math.sqrt(terms / clients))


def add_discrete_gaussian(words: Tensor, deviation: float, random: Randomness) -> None:
    """Add independent discrete Gaussian noise to integers, in place; they wrap around at their word length.

    Args:
        words: a contiguous tensor of int8, int16, int32 or int64.
        deviation: standard deviation of the noise, in units; 0: the words stay as they are.
    """
    if deviation == 0:
        return
    for piece in words.view(-1).split(_PIECE):
        noise = torch.from_numpy(discrete_gaussian(len(piece), deviation, random))
        piece.add_(noise.to(piece.dtype))  # a cast of int64 keeps the low bits
