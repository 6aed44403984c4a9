"""The complete graph: every worker exchanges parameters with all others, and all have the exact mean after one step.

The baseline for sparse graphs: n - 1 messages per worker and step.
"""

from __future__ import annotations

from functools import lru_cache

from quorate.exchange.topologies import Neighbors, periodic, regular


@periodic(1)
def complete(rank: int, size: int, step: int) -> Neighbors:
    """Return all workers, with equal weights."""
    return _all_workers(size)


@lru_cache(maxsize=16)
def _all_workers(size: int) -> Neighbors:
    """Return (rank, weight) for all workers, with equal weights; cached."""
    return regular(0, range(size))
