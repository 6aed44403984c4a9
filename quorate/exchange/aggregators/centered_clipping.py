"""Centered clipping: the previous aggregate, moved by the mean of the clipped differences of the updates from it.

Source: Karimireddy, He and Jaggi, "Learning from history for Byzantine robust optimization", ICML 2021, algorithm 2.
Attacks that hide in the variance of one step's updates, as ALIE does, accumulate over steps. The memory of the previous
aggregate withstands them, even more so if workers send momenta. The rule does not use f, it only checks it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import hypot

import torch
from torch import Tensor

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import given, needs, withstands
from quorate.exchange.aggregators.common.cache_blocks import BLOCK, compute_dtype, in_blocks, norm
from quorate.exchange.aggregators.common.finite_rows import check, screen_updates
from quorate.exchange.aggregators.median import median


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 1) // 2)
@given("last")
def centered_clipping(
    updates: Tensor,
    weights: Tensor | None = None,
    *,
    f: int,
    radius: float,
    steps: int = 1,
    last: Tensor | None = None,
) -> Tensor:
    """Return v after some steps v <- v + mean of (x_i - v) min(1, radius / |x_i - v|).

    Each step moves v by at most `radius`, and f updates contribute at most f * radius / n. A good radius is the usual
    distance of an honest update from the previous aggregate: if it is much smaller, v lags behind; if it is much
    larger, the rule is the mean. Updates that are changes of a model shrink during training, and so should the radius.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 1. Updates that are not finite are left out, and count among them.
            If f < n / 2 and the honest updates are equal, the steps converge to a point within f * radius / (n - f) of
            them; the paper's own theorem is for f <= n / 10.
        radius: the Euclidean norm above which a difference is clipped, in the updates' unit; positive.
        steps: the number of steps, at least 1.
        last: (d,), the previous aggregate; None: start from the coordinate-wise median.

    Returns:
        (d,), of the updates' dtype.

    Raises:
        ValueError: if there are no updates, weights or `last` don't fit them, or radius or steps are out of range.
        RunError: if f is too large, or more than f updates are not finite.

    It reads the updates steps + 1 times.
    """
    check(centered_clipping, updates, weights, f)
    if not 0 < radius < float("inf") or steps < 1:
        raise ValueError(f"centered_clipping needs a positive radius and steps >= 1; got {radius} and {steps}")
    if last is not None and last.shape != updates.shape[1:]:
        raise ValueError(f"centered_clipping needs `last` of shape {tuple(updates.shape[1:])}, got {tuple(last.shape)}")
    rows, _ = screen_updates(updates, f)
    center = (median(updates, f=f) if last is None else last.detach()).to(compute_dtype(updates), copy=True)
    shares: list[float] = []
    for step in range(steps + 1):
        distances = _move_center(updates.detach(), rows, center, shares, measure=step < steps)
        shares = [min(1.0, radius / distance if distance else 1.0) / len(rows) for distance in distances]
    return center.to(updates.dtype)


def _move_center(
    updates: Tensor, rows: Sequence[int], center: Tensor, shares: Sequence[float], *, measure: bool
) -> list[float]:
    """Move the center (d,), in place, by the weighted sum of the rows' differences from it.

    Args:
        shares: the weight of each row; if empty, the center is not moved.
        measure: whether to return the rows' distances from the new center; otherwise zeros are returned.
    """
    parts = [[0.0] * -(-len(center) // BLOCK) for _ in rows]

    def work(blocks: Sequence[slice]) -> None:
        """Move the center, and compute the partial distances, for the given blocks of coordinates."""
        for block in blocks:
            here, columns = center[block], updates[:, block].unbind(0)
            if shares:
                here.mul_(1 - sum(shares))
                for row, share in zip(rows, shares, strict=True):
                    here.add_(columns[row], alpha=share)
            if measure:
                for row, of_row in zip(rows, parts, strict=True):
                    of_row[block.start // BLOCK] = norm(torch.sub(columns[row], here))

    in_blocks(updates, work)
    return [hypot(*of_row) for of_row in parts]


EXAMPLES = tuple(partial(centered_clipping, f=2, radius=radius, steps=steps) for radius, steps in ((0.5, 1), (2.0, 3)))
