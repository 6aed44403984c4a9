"""Each worker decodes its own message, and the dense vectors are summed: the bytes of an all-reduce of whole updates.

For sparse messages whose sum is dense. No entry is dropped.
"""

from __future__ import annotations

from quorate.core.node import Node
from quorate.exchange.collectives import backend
from quorate.exchange.sparse_collectives import Load, SparseMessage, SparseSum


async def dense(node: Node, mine: SparseMessage) -> SparseSum:
    """Expand this worker's sparse message to a dense vector, and all-reduce it; see `SparseCollective`."""
    indices, values = mine.entries()
    own = mine.zeros()
    own[indices] = values
    return SparseSum(await node.all_reduce(own, mine.share))


def cost(n: int, load: Load, latency: float, rate: float) -> float:
    """Return the predicted seconds, which are those of the `backend` all-reduce of the dense vector."""
    return backend.cost(n, load.dense, latency, rate)
