"""CAF, covariance-bound agnostic filter: updates lose weight if they deviate in the direction of largest variance.

Source: Allouah, Guerraoui and Stephan, "Towards trustworthy federated learning with untrusted participants", ICML 2025,
as released in ByzFL 0.0.11, with two differences. The direction is computed exactly, from the inner products, instead
of by one step of the power method from a random vector. And the largest deviation is that of an update which still has
weight, so that every step excludes one; there, an update that is excluded already may stall the filter forever.
"""

from __future__ import annotations

from functools import partial
from math import inf

import torch
from torch import Tensor

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs, withstands
from quorate.exchange.aggregators.common.cache_blocks import one_thread
from quorate.exchange.aggregators.common.distances import geometry, weighted_sum


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 1) // 2)
def caf(updates: Tensor, weights: Tensor | None = None, *, f: int) -> Tensor:
    """Run the CAF filter, and return the weighted mean from its step with the smallest top covariance eigenvalue.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored; the filter's own weights start at 1.
        f: the number of Byzantine updates, n >= 2f + 1: the filter runs until the weights sum to at most n - 2f.
            Updates that are not finite are left out, and count among them.

    Returns:
        (d,), of the updates' dtype.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if f is too large, or more than f updates are not finite.
    """
    found = geometry(caf, updates, weights, f)
    with one_thread():
        shares = compute_filter_weights(found.gram, found.f)
    return weighted_sum(updates, found.rows, (shares * found.clip_factors).tolist())


def compute_filter_weights(gram: Tensor, f: int) -> Tensor:
    """Run the CAF filter on a Gram matrix (m, m) relative to any point, and return each update's weight (m,).

    The covariance has the same eigenvalues as the m x m matrix of inner products relative to the mean, each multiplied
    by the square roots of the two weights. The positions of the updates along its principal eigenvector are that matrix
    times the weighted eigenvector of the other.
    """
    m = len(gram)
    weights = torch.ones(m, dtype=torch.float64, device="cpu")
    best, least = weights / m, inf
    while True:
        shares = weights / weights.sum()
        roots = shares.sqrt()
        centered = center_gram(gram, shares)
        values, vectors = torch.linalg.eigh(roots[:, None] * centered * roots)
        if float(values[-1]) < least:
            best, least = shares, float(values[-1])
        deviations = (centered @ (roots * vectors[:, -1])).square_().where(weights > 0, 0)
        largest = deviations.max()
        if not largest > 0:
            return best
        below = deviations < largest * (1 - 1e-9)  # updates with equal deviations are excluded together
        weights = torch.where(below, weights * (1 - deviations / largest), 0.0)
        if weights.sum() <= m - 2 * f:
            return best


def center_gram(gram: Tensor, shares: Tensor) -> Tensor:
    """Recentre a Gram matrix (m, m) on the weighted mean of the updates; the weights (m,) sum to 1."""
    with_mean = gram @ shares
    return gram - with_mean - with_mean[:, None] + shares @ with_mean


EXAMPLES = (partial(caf, f=2), partial(caf, f=3), partial(caf, f=0))
