"""Norm clipping: updates are scaled down to a fixed maximum norm.

Source: Sun, Kairouz, Suresh and McMahan, "Can you really backdoor federated learning?", arXiv:1911.07963, 2019, section
4 ("norm thresholding"; the section from memory). It bounds the effect of a single Byzantine worker, but is not robust
without a robust aggregator after it. A radius that fits the first rounds is too large for the last ones; see
`adaptive_clipping`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from math import inf

import torch
from torch import Tensor

from quorate.exchange.aggregators.common.cache_blocks import (
    SMALL,
    compute_dtype,
    in_blocks,
    norms,
    one_thread_each,
    scale_into,
)
from quorate.exchange.aggregators.common.finite_rows import check_updates


def norm_clipping(updates: Tensor, *, radius: float) -> Tensor:
    """Scale down each update whose norm exceeds the radius to that norm.

    Args:
        updates: (n, d), of any float dtype. Rows that are not finite stay as they are, for the aggregator to leave out.
        radius: the maximum Euclidean norm, in the updates' unit; positive.

    Returns:
        (n, d), of the updates' dtype; the updates themselves if none is clipped.

    Raises:
        ValueError: if there are no updates, or the radius is not positive.
    """
    check_updates("norm_clipping", updates)
    if not 0 < radius < inf:
        raise ValueError(f"norm_clipping needs a positive radius, got {radius}")
    return clip_rows(updates, dict(enumerate(norms(updates, range(len(updates))))), radius)


def clip_rows(updates: Tensor, norm_of: Mapping[int, float], radius: float) -> Tensor:
    """Scale down each row of updates (n, d) whose given norm exceeds the radius to that norm.

    Args:
        norm_of: the norms of rows, by index; a row without one is not clipped.

    Returns:
        (n, d), of the updates' dtype; the updates themselves if none is clipped.
    """
    factors = {row: radius / norm for row, norm in norm_of.items() if norm > radius}
    if not factors:
        return updates
    updates, tiny = updates.detach(), {row: factor for row, factor in factors.items() if factor < SMALL}
    column = torch.ones(len(updates), 1, dtype=compute_dtype(updates), device="cpu")
    for row in factors.keys() - tiny.keys():
        column[row] = factors[row]
    column, result = column.to(updates.device), torch.empty_like(updates)

    def work(blocks: Sequence[slice]) -> None:
        """Multiply each row by its clipping factor, for the given blocks of coordinates."""
        for block in blocks:
            torch.mul(updates[:, block], column, out=result[:, block])
            for row, factor in tiny.items():
                scale_into(updates[row, block], factor, result[row, block])

    in_blocks(updates, one_thread_each(work))
    return result


EXAMPLES = (partial(norm_clipping, radius=2.0),)
