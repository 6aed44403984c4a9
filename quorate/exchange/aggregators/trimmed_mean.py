"""Trimmed mean: in every coordinate, the mean without the f largest and the f smallest values.

Source: Yin, Chen, Ramchandran and Bartlett, "Byzantine-robust distributed learning: towards optimal statistical rates",
ICML 2018, definition 2, with f = beta * n.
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
def trimmed_mean(updates: Tensor, weights: Tensor | None = None, *, f: int) -> Tensor:
    """Return, for every coordinate, the mean of the n - 2f middle values.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 1. Updates that are not finite are left out, and count among
            them. In every coordinate, the result lies between values of honest workers.

    Returns:
        (d,), of the updates' dtype.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if f is too large, or more than f updates are not finite.
    """
    check(trimmed_mean, updates, weights, f)
    rows, f = screen_updates(updates, f)
    return mean_of_middle(updates, rows, f, len(rows) - f)


EXAMPLES = (partial(trimmed_mean, f=2), partial(trimmed_mean, f=3), partial(trimmed_mean, f=0))
