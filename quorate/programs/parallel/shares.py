"""How the entries of a flat tensor are divided among workers."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

from quorate.core.layout import Layout


def shard_boundaries(weights: Sequence[float], size: int) -> list[float]:
    """Return the boundaries of the workers' shards as fractions of the whole, from 0 to 1.

    Args:
        weights: relative sizes of the shards; empty: all are equal.
    """
    sums = [0.0, *accumulate(weights or [1.0] * size)]
    return [each / sums[-1] for each in sums]


def shard_sizes(layout: Layout, ends: Sequence[float]) -> list[int]:
    """Return how many elements of a flat tensor each worker holds, given the shard boundaries."""
    return [stop - start for start, stop in pairwise(round(layout.numel * end) for end in ends)]


def whole_parameter_shard_sizes(layout: Layout, ends: Sequence[float], start: int, total: int) -> list[int]:
    """Return how many elements of a model part each worker holds, if no parameter tensor may be split.

    Args:
        layout: the layout of the part.
        start: number of elements in the earlier parts.
        total: number of elements in all parts.
    """
    edges = [*(offset for _, _, offset in layout.places), layout.numel]
    cuts = [min(edges, key=lambda edge: abs(start + edge - total * end)) for end in ends[1:-1]]
    return [stop - first for first, stop in pairwise([0, *cuts, layout.numel])]
