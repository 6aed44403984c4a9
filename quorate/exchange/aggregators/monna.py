"""The aggregation of MoNNA: the mean of the n - f updates nearest to a trusted one.

Source: Farhadkhani, Guerraoui, Gupta, Hoang, Pinot and Stephan, "Robust collaborative learning with linear gradient
overhead", ICML 2023 (nearest-neighbour averaging). In peer-to-peer programs, each worker trusts its own update.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import hypot, isfinite

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs, trusts, withstands
from quorate.exchange.aggregators.common.cache_blocks import BLOCK, compute_dtype, in_blocks, norm
from quorate.exchange.aggregators.common.distances import mean_of_selected
from quorate.exchange.aggregators.common.finite_rows import check, finite_rows, without_missing


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 1) // 2)
@trusts("own")
def monna(updates: Tensor, weights: Tensor | None = None, *, f: int, own: int = 0) -> Tensor:
    """Return the mean of the n - f updates nearest to the trusted one, itself among them.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 1. Updates that are not finite are left out, and count among
            them.
        own: the trusted row, 0 .. n - 1; in a recipe, the trusted worker's rank. If it is Byzantine, the result can be
            arbitrary. In gossip, each worker trusts its own row instead.

    Returns:
        (d,), of the updates' dtype. Of equally distant updates, the first ones are used.

    Raises:
        ValueError: if there are no updates, the weights don't fit them, or own is out of range.
        RunError: if f is too large, more than f updates are not finite, or the trusted one is not.
    """
    check(monna, updates, weights, f)
    n = len(updates)
    if not 0 <= own < n:
        raise ValueError(f"monna needs own = 0 .. {n - 1}, the trusted row of {n}; got {own}")
    distances = distances_to(updates, own)
    rows = list(range(n))
    if not all(map(isfinite, distances)):
        rows, _ = without_missing(finite_rows(updates), n, f)
    if own not in rows:
        raise RunError(
            f"the update of rank {own}, which monna trusts, is not finite",
            "find out why it sends NaN or infinity, e.g. too large a learning rate",
        )
    order = sorted(range(len(rows)), key=lambda place: (distances[rows[place]], rows[place] != own))
    return mean_of_selected(updates, rows, order[: n - f])


def distances_to(updates: Tensor, row: int) -> list[float]:
    """Return each update's Euclidean distance to the update in `row`; NaN or infinity for non-finite updates."""
    d, wide = updates.shape[1], compute_dtype(updates)
    updates = updates.detach()
    parts = [[0.0] * -(-d // BLOCK) for _ in updates]

    def work(blocks: Sequence[slice]) -> None:
        """Compute each update's partial distance for the given blocks of coordinates."""
        for block in blocks:
            columns = updates[:, block].unbind(0)
            trusted = columns[row].to(wide)
            difference = torch.empty_like(trusted)
            for column, of_row in zip(columns, parts, strict=True):
                of_row[block.start // BLOCK] = norm(torch.sub(column, trusted, out=difference))

    in_blocks(updates, work)
    return [hypot(*of_row) for of_row in parts]


EXAMPLES = (partial(monna, f=2), partial(monna, f=3, own=1))
