"""Multi-Krum: the mean of the n - f updates with the smallest Krum scores.

Source: Blanchard, El Mhamdi, Guerraoui and Stainer, "Machine learning with adversaries: Byzantine tolerant gradient
descent", NeurIPS 2017, section 4 (m-Krum), with m = n - f. Updates that are far from most others are excluded.
"""

from __future__ import annotations

from functools import partial

from torch import Tensor

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs, withstands
from quorate.exchange.aggregators.common.distances import geometry, mean_of_selected
from quorate.exchange.aggregators.krum import neighbor_count, rank_by_score


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 3) // 2)
def multi_krum(updates: Tensor, weights: Tensor | None = None, *, f: int, nearest: int | None = None) -> Tensor:
    """Return the mean of the n - f updates with the smallest sums of squared distances to their nearest neighbours.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 3. Updates that are not finite are left out, and count among
            them.
        nearest: the number of neighbours that count, 1 .. n - f - 1; None: n - f - 2, as in the paper.

    Returns:
        (d,), of the updates' dtype. Ties are broken as in `krum`.

    Raises:
        ValueError: if there are no updates, the weights don't fit them, or nearest is out of range.
        RunError: if f is too large, or more than f updates are not finite.
    """
    found = geometry(multi_krum, updates, weights, f)
    nearest = neighbor_count("multi_krum", nearest, len(updates) - f)
    return mean_of_selected(updates, found.rows, rank_by_score(found.squares, nearest)[: len(updates) - f])


EXAMPLES = (partial(multi_krum, f=2), partial(multi_krum, f=0), partial(multi_krum, f=1, nearest=5))
