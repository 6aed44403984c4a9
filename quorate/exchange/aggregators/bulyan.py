"""Bulyan: Krum selects n - 2f updates one by one, and in every coordinate the values around their median are averaged.

Source: El Mhamdi, Guerraoui and Rouault, "The hidden vulnerability of distributed learning in Byzantium", ICML 2018,
section 4. An update that is close to the others in Euclidean distance may be far off in a single coordinate; the second
step excludes such values.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs, withstands
from quorate.exchange.aggregators.common.distances import geometry
from quorate.exchange.aggregators.common.order_statistics import average, combine_order_statistics
from quorate.exchange.aggregators.krum import rank_by_score


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 3) // 4)
def bulyan(updates: Tensor, weights: Tensor | None = None, *, f: int) -> Tensor:
    """Return the coordinate-wise mean of the n - 4f values closest to the median, of the updates that Krum selects.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 4f + 3. Updates that are not finite are left out, and count among
            them.

    Returns:
        (d,), of the updates' dtype. Of two values equally far from the median, the smaller one is used.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if f is too large, or more than f updates are not finite.
    """
    found = geometry(bulyan, updates, weights, f)
    selected = sorted(found.rows[place] for place in select(found.squares, found.f))
    return mean_around_median(updates, selected, 2 * found.f)


def select(squares: Tensor, f: int) -> list[int]:
    """Select m - 2f rows by applying Krum repeatedly to the remaining rows, given squared distances (m, m).

    With fewer remaining rows, fewer neighbours count: all but f + 1 of the others, and at least one.
    """
    left, selected = list(range(len(squares))), list[int]()
    while len(left) > 2 * f:
        among = squares[left][:, left]
        first = rank_by_score(among, max(1, len(left) - f - 2))[0] if len(left) > 1 else 0
        selected.append(left.pop(first))
    return selected


def mean_around_median(updates: Tensor, rows: Sequence[int], drop: int) -> Tensor:
    """Return the coordinate-wise mean (d,) of the rows' values, without the `drop` values farthest from the median.

    The `kept` closest values, all but `drop`, are neighbours in sorted order. If of the values with ranks i and i +
    kept the latter is closer to the median, the run starts after i. So there are `kept` slots, in which a value is
    replaced by the one `kept` ranks above it.
    """
    n = len(rows)
    kept = n - drop
    center = frozenset(((n - 1) // 2, n // 2)) if drop else frozenset[int]()
    outer = frozenset((*range(drop), *range(kept, n)))

    def combine(values: Sequence[Tensor], out: Tensor) -> None:
        """Write to `out` the mean of the sorted values that are closest to their median."""
        median = torch.empty_like(out)
        average(values[(n - 1) // 2 : n // 2 + 1], median)
        slots = list(values[:kept])
        for rank in range(drop):
            low, high = values[rank], values[rank + kept]
            slots[rank % kept] = torch.where(median - low > high - median, high, slots[rank % kept])
        average(slots, out)

    return combine_order_statistics(updates, rows, center | outer, frozenset(range(n)) - outer - center, combine)


EXAMPLES = (partial(bulyan, f=1), partial(bulyan, f=0))
