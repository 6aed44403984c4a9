"""Coordinate-wise median: in every coordinate, the middle value.

Source: Yin, Chen, Ramchandran and Bartlett, "Byzantine-robust distributed learning: towards optimal statistical rates",
ICML 2018, definition 1. With heterogeneous data it is biased to 0 in coordinates that are non-zero for few workers.
"""

from __future__ import annotations

from functools import partial

from torch import Tensor

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs, withstands
from quorate.exchange.aggregators.common.finite_rows import check, screen_updates
from quorate.exchange.aggregators.common.order_statistics import mean_of_middle


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 1) // 2)
def median(updates: Tensor, weights: Tensor | None = None, *, f: int) -> Tensor:
    """Return the median of every coordinate; of an even number of updates, the mean of the two middle values.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 1. Updates that are not finite are left out, and count among them.
            In every coordinate, the result lies between values of honest workers.

    Returns:
        (d,), of the updates' dtype.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if f is too large, or more than f updates are not finite.
    """
    check(median, updates, weights, f)
    rows, _ = screen_updates(updates, f)
    return mean_of_middle(updates, rows, (len(rows) - 1) // 2, len(rows) // 2 + 1)


EXAMPLES = (partial(median, f=3), partial(median, f=1))
