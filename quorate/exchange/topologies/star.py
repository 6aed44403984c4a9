"""A star: rank 0 is the hub, and the only neighbour of all other workers.

With Metropolis-Hastings weights, which preserve the mean, the hub has a weight of only 1 / n in the mean of a leaf, and
the spectral gap is 1 / n. For aggregation at a central worker, use the program `parameter_server`.
"""

from __future__ import annotations

from functools import lru_cache

from quorate.exchange.topologies import Neighbors, metropolis, periodic

HUB = 0


@periodic(1)
def star(rank: int, size: int, step: int) -> Neighbors:
    """Return all workers for the hub, the hub and the worker itself for others; with Metropolis-Hastings weights."""
    return _cached_neighbors(rank, size)


@lru_cache(maxsize=2**16)
def _cached_neighbors(rank: int, size: int) -> Neighbors:
    """Return a rank's neighbours in the star, with Metropolis mixing weights."""
    peers = range(size) if rank == HUB else (HUB,)
    return metropolis(rank, peers, lambda peer: size - 1 if peer == HUB else 1)
