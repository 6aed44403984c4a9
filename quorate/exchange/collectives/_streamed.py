"""A pipelined all-reduce in which each worker sums a share of any size: one chunk is sent while the last is summed.

It sums in rank order, as `naive` does, so the result does not depend on the shares, bit for bit.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.exchange.collectives import exclusive, flat


@exclusive
async def load_balanced(
    node: Node, tensor: Tensor, scale: float = 1.0, *, shares: Sequence[float], pieces: int
) -> Tensor:
    """All-reduce tensors (d,), with each worker summing its own share in chunks; see `Collective`.

    In round k, a worker sends piece k of each share to the worker that sums it, and the sum of its own piece k - 1 to
    all. It starts a round when the messages of the one before the last have left: so the transfers to all workers
    progress in the proportion of their sizes.

    Args:
        shares: the fraction of the entries that each worker sums; they sum to 1.
        pieces: the number of chunks per share.
    """
    own = flat(tensor, scale)
    cut = [piece.tensor_split(pieces) for piece in own.split(sizes(shares, len(own)))]
    mine = cut[node.rank]
    others = [(node.rank + distance) % node.size for distance in range(1, node.size)]
    parts, sums = _post_receives(node, cut, others, pieces)
    sent: list[list[Awaitable[None]]] = []
    totals = []
    for number in range(pieces + 1):
        leaving = []
        if number < pieces:
            leaving += [node.send(rank, (cut[rank][number],)) for rank in others if len(cut[rank][number])]
        if number and len(mine[number - 1]):
            total = await _sum(node, mine[number - 1], {rank: parts[rank, number - 1] for rank in others})
            totals.append(total)
            leaving += [node.send(rank, (total,)) for rank in others]
        sent.append(leaving)
        if number:
            for each in sent[number - 1]:
                await each
    for each in sent[-1]:
        await each
    whole = []
    for rank in range(node.size):
        whole += totals if rank == node.rank else [(await each)[1][0] for each in sums[rank]]
    return (torch.cat(whole) if whole else own).view(tensor.shape)


def sizes(shares: Sequence[float], d: int) -> list[int]:
    """Convert fractions to the number of entries of each worker's share, summing to d."""
    ends = [min(d, round(end * d)) for end in accumulate(shares)]
    return [end - start for start, end in pairwise([0, *ends[:-1], d])]


_Received = Awaitable[tuple[int, Message]]


def _post_receives(
    node: Node, cut: Sequence[Sequence[Tensor]], others: Sequence[int], pieces: int
) -> tuple[dict[tuple[int, int], _Received], dict[int, list[_Received]]]:
    """Post all receives in sending order: for the chunks to sum, by (rank, chunk), and for the other workers' sums."""
    parts, sums = {}, dict[int, list[_Received]]((rank, []) for rank in others)
    for rank in others:
        for number in range(pieces + 1):
            if number < pieces and len(cut[node.rank][number]):
                parts[rank, number] = node.recv(rank, (cut[node.rank][number],))
            if number and len(cut[rank][number - 1]):
                sums[rank].append(node.recv(rank, (cut[rank][number - 1],)))
    return parts, sums


async def _sum(node: Node, own: Tensor, coming: dict[int, _Received]) -> Tensor:
    """Await the other workers' chunks, and sum them with this worker's own in rank order."""
    tensors = {node.rank: own} | {rank: (await each)[1][0] for rank, each in coming.items()}
    total = tensors[0]
    for rank in range(1, node.size):
        total = total + tensors[rank]
    return total
