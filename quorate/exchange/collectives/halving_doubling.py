"""Recursive halving and doubling: a reduce-scatter, then an all-gather; a ring's bytes, a tree's latencies.

Source: Rabenseifner, "Optimization of collective reduction operations", ICCS 2004, section 2; Thakur, Rabenseifner and
Gropp, "Optimization of collective communication operations in MPICH", International Journal of High Performance
Computing Applications 19(1), 2005, section 4.5.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.node import Node
from quorate.exchange.collectives import exclusive, flat


@exclusive
async def halving_doubling(node: Node, tensor: Tensor, scale: float = 1.0) -> Tensor:
    """All-reduce tensors (d,) by recursive halving and doubling; see `Collective`.

    If n is no power of two but p + m, rank p + i sends its tensor to rank i, and receives the total at the end.
    """
    n, rank = node.size, node.rank
    part = flat(tensor, scale)
    power = 1 << (n.bit_length() - 1)
    if rank >= power:
        total = node.recv(rank - power, (part,))
        await node.send(rank - power, (part,))
        return (await total)[1][0].view(tensor.shape)
    rounds = []  # (peer, what this rank keeps, what the peer gets, whether this rank keeps the first half)
    kept = part
    for peer in (rank ^ 1 << k for k in range(power.bit_length() - 1)):
        kept, given = _halves(kept, rank < peer)
        rounds.append((peer, kept, given, rank < peer))
    folded = node.recv(rank + power, (part,)) if rank + power < n else None
    halving = [node.recv(peer, (kept,)) for peer, kept, _, _ in rounds]
    doubling = [node.recv(peer, (given,)) for peer, _, given, _ in reversed(rounds)]
    if folded is not None:
        part = part + (await folded)[1][0]
    for (peer, _, _, first), coming in zip(rounds, halving, strict=True):
        part, given = _halves(part, first)
        sent = node.send(peer, (given,))
        part = part + (await coming)[1][0]
        await sent  # so that a worker sends one message at a time, each at the full rate
    for (peer, _, _, first), coming in zip(reversed(rounds), doubling, strict=True):
        sent = node.send(peer, (part,))
        (piece,) = (await coming)[1]
        await sent
        part = torch.cat([part, piece] if first else [piece, part])
    if folded is not None:
        await node.send(rank + power, (part,))
    return part.view(tensor.shape)


def _halves(part: Tensor, first: bool) -> tuple[Tensor, Tensor]:
    """Return the half that is kept and the one that is sent; they differ by at most one entry."""
    one, other = part.tensor_split(2)
    return (one, other) if first else (other, one)


def cost(n: int, bytes: float, latency: float, rate: float) -> float:
    """Return the seconds of this all-reduce on equal links; exact if n is a power of two that divides d.

    For n = p + m it may take up to (1 - 1 / p) bytes / rate more: ranks m .. p - 1 send at once, to workers that are
    still receiving a whole tensor.
    """
    levels = n.bit_length() - 1
    seconds = 2 * levels * latency + 2 * (1 - 0.5**levels) * bytes / rate
    return seconds if n == 1 << levels else seconds + 2 * (latency + bytes / rate)
