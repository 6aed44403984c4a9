"""DnC, divide and conquer: the mean without the updates that deviate most in the direction of largest variance.

Source: Shejwalkar and Houmansadr, "Manipulating the Byzantine: optimizing model poisoning attacks and defenses for
federated learning", NDSS 2021, algorithm 2, with two differences. The direction is that of all coordinates, not of
samples of them, since inner products are cheap. And updates are excluded one by one, each by the direction of the
others: excluded all at once, forgeries in two directions protect each other.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs, withstands
from quorate.exchange.aggregators.caf import center_gram
from quorate.exchange.aggregators.common.cache_blocks import one_thread
from quorate.exchange.aggregators.common.distances import geometry, weighted_sum


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 1) // 2)
def dnc(updates: Tensor, weights: Tensor | None = None, *, f: int) -> Tensor:
    """Remove f outliers along the direction of largest variance, and return the mean of the n - f remaining updates.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 1. Updates that are not finite are left out, and count among them.

    Returns:
        (d,), of the updates' dtype.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if f is too large, or more than f updates are not finite.
    """
    found = geometry(dnc, updates, weights, f)
    with one_thread():
        shares = _compute_inlier_weights(found.gram, found.f)
    return weighted_sum(updates, found.rows, (shares * found.clip_factors).tolist())


def _compute_inlier_weights(gram: Tensor, f: int) -> Tensor:
    """Return each update's weight (m,) from a Gram matrix: 0 for f spectral outliers, equal for the others."""
    kept = torch.ones(len(gram), dtype=torch.float64, device="cpu")
    for _ in range(f):
        centered = center_gram(gram, kept / kept.sum()) * kept * kept[:, None]
        direction = torch.linalg.eigh(centered).eigenvectors[:, -1]
        deviations = (centered @ direction).abs().where(kept > 0, -1)
        kept[int((deviations >= deviations.max() * (1 - 1e-9)).nonzero()[0])] = 0
    return kept / kept.sum()


EXAMPLES = (partial(dnc, f=2), partial(dnc, f=3), partial(dnc, f=0))
