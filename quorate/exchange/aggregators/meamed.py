"""Meamed, the mean around the median: in every coordinate, the mean of the n - f values closest to the median.

Source: Xie, Koyejo and Gupta, "Generalized Byzantine-tolerant SGD", arXiv:1802.10116, 2018, definition 9 (from memory).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs, withstands
from quorate.exchange.aggregators.common.finite_rows import check, screen_updates
from quorate.exchange.aggregators.common.order_statistics import average, combine_order_statistics


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 1) // 2)
def meamed(updates: Tensor, weights: Tensor | None = None, *, f: int) -> Tensor:
    """Return, for every coordinate, the mean of the n - f values closest to their median.

    These are neighbours in sorted order, and the n - 2f middle values are always among them. Of the values with ranks i
    and i + n - f, i < f, the one closer to the median belongs to them, so that one comparison per i is enough.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 1. Updates that are not finite are left out, and count among
            them. Of two values equally far from the median, the smaller one is used.

    Returns:
        (d,), of the updates' dtype.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if f is too large, or more than f updates are not finite.
    """
    check(meamed, updates, weights, f)
    rows, f = screen_updates(updates, f)
    n = len(rows)
    center = frozenset(((n - 1) // 2, n // 2)) if f else frozenset()
    outer = frozenset((*range(f), *range(n - f, n)))

    def combine(values: Sequence[Tensor], out: Tensor) -> None:
        """Write to `out` the mean of the n - f sorted values that are closest to their median."""
        middle = torch.empty_like(out)
        average(values[(n - 1) // 2 : n // 2 + 1], middle)
        closer = [
            torch.where(middle - low > high - middle, high, low)
            for low, high in zip(values[:f], values[n - f :], strict=True)
        ]
        average([*values[f : n - f], *closer], out)

    return combine_order_statistics(updates, rows, center | outer, frozenset(range(f, n - f)) - center, combine)


EXAMPLES = (partial(meamed, f=2), partial(meamed, f=3), partial(meamed, f=0))
