"""Adaptive robust clipping, ARC: the updates with the largest norms are clipped to the largest remaining norm.

Source: Allouah, Guerraoui, Gupta, Jellouli, Rizk and Stephan, "Adaptive gradient clipping for robust federated
learning", ICLR 2025, section 3: an (f, kappa)-robust rule is (f, kappa + 2f / (n - 2f))-robust after it (quoted from
memory, and tested on random data).
"""

from __future__ import annotations

from functools import partial

from torch import Tensor

from quorate.exchange.aggregators import withstands
from quorate.exchange.aggregators.common.cache_blocks import norms
from quorate.exchange.aggregators.common.finite_rows import check_f, check_updates, screen_updates
from quorate.exchange.pre_aggregators.norm_clipping import clip_rows


@withstands(lambda n: (n - 1) // 2)
def adaptive_clipping(updates: Tensor, *, f: int) -> Tensor:
    """Clip the floor(2 f (n - f) / n) updates with the largest norms to the next largest norm.

    Args:
        updates: (n, d), of any float dtype. Rows that are not finite stay as they are, for the aggregator to leave out,
            and count neither in n nor in f here.
        f: the number of Byzantine updates, n >= 2f + 1.

    Returns:
        (n, d), of the updates' dtype; the updates themselves if none is clipped.

    Raises:
        ValueError: if there are no updates.
        RunError: if f is too large, or more than f updates are not finite.
    """
    check_updates("adaptive_clipping", updates)
    check_f(adaptive_clipping, len(updates), f)
    rows, f = screen_updates(updates, f)
    n, values = len(rows), norms(updates, rows)
    radius = sorted(values, reverse=True)[2 * f * (n - f) // n]
    return clip_rows(updates, dict(zip(rows, values, strict=True)), radius)


EXAMPLES = (partial(adaptive_clipping, f=2), partial(adaptive_clipping, f=3))
