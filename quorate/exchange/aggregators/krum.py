"""Krum: the update with the smallest sum of squared distances to its nearest neighbours.

Source: Blanchard, El Mhamdi, Guerraoui and Stainer, "Machine learning with adversaries: Byzantine tolerant gradient
descent", NeurIPS 2017, section 4. It selects the update of a single worker: f Byzantine ones do little harm, but
nothing is averaged, so that the result has the variance of a single update.
"""

from __future__ import annotations

from functools import partial

from torch import Tensor

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs, withstands
from quorate.exchange.aggregators.common.distances import geometry


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 3) // 2)
def krum(updates: Tensor, weights: Tensor | None = None, *, f: int, nearest: int | None = None) -> Tensor:
    """Return the update with the smallest score: the sum of squared distances to its nearest neighbours.

    Args:
        updates: (n, d), one row per worker, of any float dtype.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 3. Updates that are not finite are left out, and count among
            them.
        nearest: the number of neighbours that count, 1 .. n - f - 1; None: n - f - 2, as in the paper.

    Returns:
        (d,), one of the rows. Of equal scores, the row with the smallest score with one more neighbour; finally, the
        first.

    Raises:
        ValueError: if there are no updates, the weights don't fit them, or nearest is out of range.
        RunError: if f is too large, or more than f updates are not finite.
    """
    found = geometry(krum, updates, weights, f)
    nearest = neighbor_count("krum", nearest, len(updates) - f)
    return updates[found.rows[rank_by_score(found.squares, nearest)[0]]].clone()


def neighbor_count(name: str, nearest: int | None, honest: int) -> int:
    """Validate Krum's `nearest` against the number of honest updates and return it; the default is `honest - 2`."""
    if nearest is None:
        return honest - 2
    if not 1 <= nearest < honest:
        raise ValueError(f"{name} needs nearest = 1 .. {honest - 1} here, where n - f = {honest}; got {nearest}")
    return nearest


def rank_by_score(squares: Tensor, nearest: int) -> list[int]:
    """Return the row indices in ascending order of Krum score, the sum of squared distances to `nearest` neighbours.

    Args:
        squares: the squared distances (m, m), float64.
        nearest: the number of neighbours, 1 .. m - 1. Ties, as between two rows that are each other's only neighbour,
            are broken by the score with one more neighbour, and finally by the index.
    """
    sums = squares.sort(dim=1).values[:, 1:].cumsum(dim=1)[:, nearest - 1 :].tolist()
    return sorted(range(len(sums)), key=sums.__getitem__)


EXAMPLES = (partial(krum, f=2), partial(krum, f=0), partial(krum, f=1, nearest=5))
