"""A ring: n chunks are summed in one round and distributed in another; the fewest bytes, 2 (n - 1) latencies.

Source: Patarasuk and Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations", Journal of Parallel
and Distributed Computing 69(2), 2009, section 4; Thakur, Rabenseifner and Gropp, "Optimization of collective
communication operations in MPICH", International Journal of High Performance Computing Applications 19(1), 2005,
section 4.5.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.node import Node
from quorate.exchange.collectives import exclusive, flat


@exclusive
async def ring(node: Node, tensor: Tensor, scale: float = 1.0) -> Tensor:
    """All-reduce tensors (d,) around a ring; see `quorate.exchange.collectives.Collective`.

    Chunk c is summed from rank c upwards, round to c - 1. Chunks differ by at most one entry, and may be empty.
    """
    n, rank = node.size, node.rank
    chunks = list(flat(tensor, scale).tensor_split(n))
    hops = [((rank - hop) % n, (rank - hop - 1) % n) for hop in range(2 * (n - 1))]
    coming = [node.recv((rank - 1) % n, (chunks[arriving],)) for _, arriving in hops]
    sent = []
    for hop, (leaving, arriving) in enumerate(hops):
        sent.append(node.send((rank + 1) % n, (chunks[leaving],)))
        _, (piece,) = await coming[hop]
        chunks[arriving] = chunks[arriving] + piece if hop < n - 1 else piece
    for every in sent:
        await every
    return torch.cat(chunks).view(tensor.shape)


def cost(n: int, bytes: float, latency: float, rate: float) -> float:
    """Return the seconds of a ring all-reduce; exact if n divides d, otherwise too low by at most one entry per hop."""
    return 2 * (n - 1) * (latency + bytes / n / rate)
