"""The static exponential graph: every worker sends to the ranks 1, 2, 4, 8, ... after its own.

ceil(log2 n) messages per worker and step, about half as many as the undirected `exponential`. W is doubly stochastic,
so that mixing preserves the mean. It is suited for `gossip`, and for `push_sum`, whose weights then all stay 1.

Source: Ying et al., "Exponential graph is provably efficient for decentralized deep training", NeurIPS 2021, section 3,
with the direction of the edges reversed. The spectral gap is proved there: 2 / (1 + ceil(log2 n)) for even n, more for
odd n.
"""

from __future__ import annotations

from functools import lru_cache

from quorate.exchange.topologies import Neighbors, periodic, regular


@periodic(1)
def directed_exponential(rank: int, size: int, step: int) -> Neighbors:
    """Return the workers `rank - 2^k`, modulo size, for 2^k < size, and the worker itself, with equal weights."""
    return _cached_neighbors(rank, size)


@lru_cache(maxsize=2**16)
def _cached_neighbors(rank: int, size: int) -> Neighbors:
    """Return uniform mixing weights for a rank and the ranks 1, 2, 4, ... before it, modulo `size`."""
    return regular(rank, [(rank - (1 << k)) % size for k in range((size - 1).bit_length())])
