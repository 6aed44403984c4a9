"""Every worker sends its tensor to all others, and sums in the order of ranks: one latency, n - 1 times the bytes.

Source: Chan, Heimlich, Purkayastha and van de Geijn, "Collective communication: theory, practice, and experience",
Concurrency and Computation: Practice and Experience 19(13), 2007, where it is the worst algorithm; for a few bytes
between a few workers it is the best.
"""

from __future__ import annotations

from torch import Tensor

from quorate.core.node import Node
from quorate.exchange.collectives import exclusive, flat


@exclusive
async def naive(node: Node, tensor: Tensor, scale: float = 1.0) -> Tensor:
    """All-reduce tensors (d,) by sending them to all workers, with O(n d) memory; see `Collective`."""
    own = flat(tensor, scale)
    others = [rank for rank in range(node.size) if rank != node.rank]
    coming = [node.recv(rank, (own,)) for rank in others]
    sent = [node.send(rank, (own,)) for rank in others]
    tensors = [(await every)[1][0] for every in coming]
    tensors.insert(node.rank, own)
    total = tensors[0]
    for each in tensors[1:]:
        total = total + each
    for every_sent in sent:
        await every_sent
    return total.view(tensor.shape)


def cost(n: int, bytes: float, latency: float, rate: float) -> float:
    """Return the exact seconds of this all-reduce on equal links."""
    return latency + (n - 1) * bytes / rate if n > 1 else 0.0
