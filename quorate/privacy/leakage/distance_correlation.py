"""Distance correlation as a measure of leakage: how much do activations reveal of the inputs, and is it significant?

Sources: see `quorate.training.distance_correlation`; Szekely, Rizzo and Bakirov, "Measuring and testing dependence by
correlation of distances", Annals of Statistics 2007, section 3, for the permutation test.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.prng import Rand
from quorate.training.distance_correlation import centred_distances
from quorate.training.distance_correlation import distance_correlation as distance_correlation


class Dependence(NamedTuple):
    """The result of a distance correlation test between two samples.

    Args:
        distance_correlation: squared and bias-corrected, at most 1; about 0 if they are independent.
        p_value: probability that independent samples have at least this value.
    """

    distance_correlation: float
    p_value: float


def dependence(x: Tensor, z: Tensor, rand: Rand, *, permutations: int = 199) -> Dependence:
    """Return the distance correlation of two samples, and test whether they depend on each other.

    Args:
        x: (n, ...), e.g. inputs; n is at least 4.
        z: (n, ...), e.g. the activations of a layer for them.
        rand: random stream for the permutations.
        permutations: number of random orders of z; the smallest p-value is 1 / (permutations + 1).

    Raises:
        RecipeError: if there are fewer than 4 rows, or x and z differ in their number.
    """
    x, z = x.detach().double(), z.detach().double()
    value = float(distance_correlation(x, z))
    a, b = centred_distances(x), centred_distances(z)
    observed, generator = float((a * b).sum()), rand.fold("permutations").generator()
    orders = [torch.randperm(len(x), generator=generator).to(x.device) for _ in range(permutations)]
    # Equal up to rounding counts as equal, so that constant samples are not significant.
    margin = 1e-9 * float(a.norm() * b.norm())
    above = sum(float((a * b[order][:, order]).sum()) >= observed - margin for order in orders)
    return Dependence(value, (1 + above) / (1 + permutations))
