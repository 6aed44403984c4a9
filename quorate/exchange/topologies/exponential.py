"""The static exponential graph, undirected: a worker's neighbours are 1, 2, 4, 8, ... ranks before and after it.

About 2 log2(n) messages per worker and step, and a spectral gap of about 1 / log2(n).

Source: Ying et al., "Exponential graph is provably efficient for decentralized deep training", NeurIPS 2021, section 3;
there edges are directed, as in `directed_exponential`.
"""

from __future__ import annotations

from functools import lru_cache

from quorate.exchange.topologies import Neighbors, periodic, regular


@periodic(1)
def exponential(rank: int, size: int, step: int) -> Neighbors:
    """Return the workers `rank - 2^k` and `rank + 2^k`, modulo size, for 2^k < size, and itself, with equal weights."""
    return _cached_neighbors(rank, size)


@lru_cache(maxsize=2**16)
def _cached_neighbors(rank: int, size: int) -> Neighbors:
    """Return uniform mixing weights for a rank and the ranks 1, 2, 4, ... before and after it."""
    hops = [1 << k for k in range((size - 1).bit_length())]
    return regular(rank, [(rank + sign * hop) % size for hop in hops for sign in (-1, 1)])
