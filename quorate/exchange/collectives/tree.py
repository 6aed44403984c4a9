"""A binomial tree: a reduction to rank 0, then a broadcast; 2 log2(n) latencies, and as many times all bytes.

Source: Thakur, Rabenseifner and Gropp, "Optimization of collective communication operations in MPICH", International
Journal of High Performance Computing Applications 19(1), 2005, sections 4.2 (broadcast) and 4.4 (reduce).
"""

from __future__ import annotations

from torch import Tensor

from quorate.core.node import Node
from quorate.exchange.collectives import exclusive, flat


@exclusive
async def tree(node: Node, tensor: Tensor, scale: float = 1.0) -> Tensor:
    """All-reduce tensors (d,) along a binomial tree; see `quorate.exchange.collectives.Collective`.

    A rank adds its children's sums in the order of ranks. In the broadcast, it sends to the largest subtree first, and
    to the next one when that message has left.
    """
    n, rank = node.size, node.rank
    total = flat(tensor, scale)
    to_parent = rank & -rank or 1 << (n - 1).bit_length()  # the lowest bit that is set
    children = [rank + (1 << k) for k in range(to_parent.bit_length() - 1) if rank + (1 << k) < n]
    coming = [node.recv(child, (total,)) for child in children]
    down = node.recv(rank - to_parent, (total,)) if rank else None
    for every in coming:
        _, (piece,) = await every
        total = total + piece
    if down is not None:
        up = node.send(rank - to_parent, (total,))
        _, (total,) = await down
        await up
    for child in reversed(children):
        await node.send(child, (total,))
    return total.view(tensor.shape)


def cost(n: int, bytes: float, latency: float, rate: float) -> float:
    """Return the seconds of a tree all-reduce on equal links; exact if n is a power of two.

    For other n it takes less, by one level up and one down at most: smaller subtrees send earlier.
    """
    return 2 * (n - 1).bit_length() * (latency + bytes / rate)
