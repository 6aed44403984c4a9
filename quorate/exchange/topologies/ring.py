"""A ring: the neighbours of a worker are the previous and the next rank, with equal weights.

Source: Lian et al., "Can decentralized algorithms outperform centralized algorithms?", NeurIPS 2017, section 5.
"""

from __future__ import annotations

from quorate.exchange.topologies import Neighbors, periodic


@periodic(1)
def ring(rank: int, size: int, step: int) -> Neighbors:
    """Return the worker's two ring neighbours and itself, with equal weights; fewer if there are under 3 workers."""
    peers = sorted({(rank - 1) % size, rank, (rank + 1) % size})
    return [(peer, 1 / len(peers)) for peer in peers]
