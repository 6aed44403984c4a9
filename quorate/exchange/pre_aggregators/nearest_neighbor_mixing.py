"""Nearest-neighbour mixing, NNM: every update is replaced by the mean of the n - f updates nearest to it.

Source: Allouah, Farhadkhani, Guerraoui, Gupta, Pinot and Stephan, "Fixing by mixing: a recipe for optimal Byzantine ML
under heterogeneity", AISTATS 2023, algorithm 2. With heterogeneous data, honest updates come closer to one another, so
that the aggregator mistakes fewer of them for an attack.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from quorate.exchange.aggregators import withstands
from quorate.exchange.aggregators.common.cache_blocks import compute_dtype, in_blocks, one_thread_each
from quorate.exchange.aggregators.common.distances import LENGTH, geometry


@withstands(lambda n: (n - 1) // 2)
def nearest_neighbor_mixing(updates: Tensor, *, f: int) -> Tensor:
    """Replace every update by the mean of its n - f nearest updates, itself included.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        f: the number of Byzantine updates, n >= 2f + 1. Updates that are not finite count among them, and are
            neighbours of none.

    Returns:
        (n, d), of the updates' dtype. Rows that are not finite stay as they are, for the aggregator to leave out and to
        count. Of equally distant updates, the first ones are used.

    Raises:
        ValueError: if there are no updates.
        RunError: if f is too large, or more than f updates are not finite.
    """
    found = geometry(nearest_neighbor_mixing, updates, None, f)
    updates, n = updates.detach(), len(updates)
    nearest = found.squares.sort(dim=1, stable=True).indices[:, : n - f]
    shares = torch.zeros(len(found.rows), len(found.rows), dtype=torch.float64, device="cpu").scatter_(
        1, nearest, 1 / (n - f)
    )
    mixing = shares.to(updates.device, compute_dtype(updates))
    mixed = torch.empty_like(updates)
    whole = len(found.rows) == n

    def work(blocks: Sequence[slice]) -> None:
        """Multiply the given blocks of coordinates by the mixing matrix, leaving non-finite rows unchanged."""
        for block in blocks:
            columns = updates[:, block]
            if whole and updates.dtype == mixing.dtype:
                torch.mm(mixing, columns, out=mixed[:, block])
                continue
            mixed[:, block] = columns
            mixed[found.rows, block] = (mixing @ columns[found.rows].to(mixing.dtype)).to(updates.dtype)

    in_blocks(updates, one_thread_each(work), LENGTH)
    return mixed


EXAMPLES = (partial(nearest_neighbor_mixing, f=2), partial(nearest_neighbor_mixing, f=3))
