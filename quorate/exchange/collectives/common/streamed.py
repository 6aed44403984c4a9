"""A pipelined all-reduce in which each worker sums a share of any size: one chunk is sent while the last is summed.

It sums in rank order, as `naive` does, so the result does not depend on the shares, bit for bit.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from itertools import accumulate, pairwise
from math import inf

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.exchange.collectives import exclusive, flat

_AHEAD = 5e-3  # seconds by which a message may be early or late, since a sleep is not more exact


@exclusive
async def load_balanced(
    node: Node,
    tensor: Tensor,
    scale: float = 1.0,
    *,
    shares: Sequence[float],
    pieces: int,
    senders: int | None = None,
    seconds: float = 0.0,
) -> Tensor:
    """All-reduce tensors (d,), with each worker summing its own share in chunks; see `Collective`.

    In round k, a worker sends piece k of each share to the worker that sums it, and the sum of its own piece k - 1 to
    all. It starts a round when the messages of the one before the last have left: so the transfers to all workers
    progress in the proportion of their sizes.

    Args:
        shares: the fraction of the entries that each worker sums; they sum to 1.
        pieces: the number of chunks per share.
        senders: the number of workers whose tensors are summed, which are the first ones; None for all. The others
            only sum their shares, and get their own tensors back.
        seconds: the time over which each worker spreads its messages; 0 sends each at once.
    """
    own = flat(tensor, scale)
    cut = [piece.tensor_split(pieces) for piece in own.split(sizes(shares, len(own)))]
    mine = cut[node.rank]
    others = [(node.rank + distance) % node.size for distance in range(1, node.size)]
    senders = senders or node.size
    other_senders = [rank for rank in others if rank < senders]
    is_sender = node.rank < senders
    parts, sums = _post_receives(node, cut, others, pieces, senders)
    summed = sum(map(len, mine))
    leaving_entries = len(other_senders) * summed + is_sender * (len(own) - summed)
    sender = _PacedSender(node, seconds / max(1, leaving_entries))
    sent: list[list[Awaitable[None]]] = []
    totals = dict[tuple[int, int], Tensor]()
    for number in range(pieces + 1):
        leaving = []
        if number < pieces and is_sender:
            leaving += await sender.send([(rank, cut[rank][number]) for rank in others if len(cut[rank][number])])
        if number and len(mine[number - 1]):
            terms = {rank: (await parts.pop((rank, number - 1)))[1][0] for rank in other_senders}
            total = _sum_in_rank_order(terms | {node.rank: mine[number - 1]}, senders)
            totals[node.rank, number - 1] = total
            leaving += await sender.send([(rank, total) for rank in other_senders])
        sent.append(leaving)
        if number:
            for each in sent[number - 1]:
                await each
    for each in sent[-1]:
        await each
    if not is_sender:
        return tensor
    for key, receiving in sums.items():
        totals[key] = (await receiving)[1][0]
    whole = [totals[key] for key in sorted(totals)]
    return (torch.cat(whole) if whole else own).view(tensor.shape)


class _PacedSender:
    """Leaves time between messages.

    A send is complete when the kernel has its bytes, so nothing else keeps a worker from filling the queue of a slow
    link. Each packet that is then lost holds up a sum, and with it all workers.
    """

    def __init__(self, node: Node, seconds_per_entry: float) -> None:
        self._node = node
        self._seconds_per_entry = seconds_per_entry
        self._free_at = -inf

    async def send(self, chunks: Sequence[tuple[int, Tensor]]) -> list[Awaitable[None]]:
        """Start sending each chunk to its rank when the ones before have had their time, and return the sends."""
        sends = []
        for rank, chunk in chunks:
            if self._seconds_per_entry:
                now = self._node.now()
                if self._free_at > now + _AHEAD:
                    await self._node.sleep(self._free_at - now)
                self._free_at = max(self._free_at, now - _AHEAD) + len(chunk) * self._seconds_per_entry
            sends.append(self._node.send(rank, (chunk,)))
        return sends


def sizes(shares: Sequence[float], d: int) -> list[int]:
    """Convert fractions to the number of entries of each worker's share, summing to d."""
    ends = [min(d, round(end * d)) for end in accumulate(shares)]
    return [end - start for start, end in pairwise([0, *ends[:-1], d])]


_Received = Awaitable[tuple[int, Message]]


def _post_receives(
    node: Node, cut: Sequence[Sequence[Tensor]], others: Sequence[int], pieces: int, senders: int
) -> tuple[dict[tuple[int, int], _Received], dict[tuple[int, int], _Received]]:
    """Post all receives in sending order: for the chunks to sum and for the others' sums, by (rank, chunk)."""
    parts = {}
    sums = {}
    for rank in others:
        for number in range(pieces + 1):
            if number < pieces and rank < senders and len(cut[node.rank][number]):
                parts[rank, number] = node.recv(rank, (cut[node.rank][number],))
            if number and node.rank < senders and len(cut[rank][number - 1]):
                sums[rank, number - 1] = node.recv(rank, (cut[rank][number - 1],))
    return parts, sums


def _sum_in_rank_order(terms: Mapping[int, Tensor], senders: int) -> Tensor:
    """Return the sum of the chunks of the first `senders` ranks."""
    total = terms[0]
    for rank in range(1, senders):
        total = total + terms[rank]
    return total
