"""A sparse ring all-reduce: n ranges of indices are summed in one round and spread in another; dense ones go dense.

Each coordinate that any worker sends travels twice, whatever the number of workers that send it, where `gather` sends
it once for each of them; for that it takes 2 (n - 1) latencies. Values travel decoded. No entry is dropped.

Source: Renggli et al., "SparCML: high-performance sparse communication for machine learning", SC 2019, section 5.3,
which splits the dimensions among workers, and switches to a dense form where that is shorter. Compare Li and Hoefler,
"Near-optimal sparse allreduce for distributed deep learning", PPoPP 2022, which also balances the ranges.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.exchange.sparse_collectives import (
    Entries,
    Load,
    SparseMessage,
    SparseSum,
    add_entries,
    decode_entries,
    density,
    encode_entries,
    encoded_bytes,
    like_entries,
    next_tag,
    own_entries,
)


async def ring(node: Node, mine: SparseMessage) -> SparseSum:
    """Sum all workers' sparse entries by a reduce-scatter and an all-gather around a ring; see `SparseCollective`.

    Range c is summed from rank c upwards, round to c - 1.
    """
    n, rank, own = node.size, node.rank, own_entries(mine)
    own = Entries(own.indices, own.values * mine.share)
    total = mine.zeros()
    edges = [len(total) * c // n for c in range(n + 1)]
    lengths = [edges[c + 1] - edges[c] for c in range(n)]
    parts = _split_by_range(own, edges)
    after, before, sent = (rank + 1) % n, (rank - 1) % n, []
    messages: list[Message] = [()] * n
    with next_tag(node) as tag:
        for hop in range(n - 1):  # reduce-scatter
            leaving, arriving = (rank - hop) % n, (rank - hop - 1) % n
            coming = node.recv(before, like_entries(own.values, lengths[arriving]), tag)
            sent.append(node.send(after, encode_entries(parts[leaving], lengths[leaving]), tag))
            piece = decode_entries((await coming)[1], lengths[arriving])
            parts[arriving] = add_entries(parts[arriving], piece, lengths[arriving])
        messages[after] = encode_entries(parts[after], lengths[after])
        for hop in range(n - 1):  # all-gather
            leaving, arriving = (after - hop) % n, (rank - hop) % n
            coming = node.recv(before, like_entries(own.values, lengths[arriving]), tag)
            sent.append(node.send(after, messages[leaving], tag))
            messages[arriving] = (await coming)[1]
        for every in sent:
            await every
    for c, message in enumerate(messages):
        _decode_into(total[edges[c] : edges[c + 1]], message)
    return SparseSum(total)


def _split_by_range(own: Entries, edges: list[int]) -> list[Entries]:
    """Split sparse entries at the index boundaries `edges`; in each range, indices count from its start."""
    places = torch.searchsorted(own.indices, torch.tensor(edges, device="cpu")).tolist()
    return [
        Entries(own.indices[low:high] - edge, own.values[low:high])
        for low, high, edge in zip(places[:-1], places[1:], edges[:-1], strict=True)
    ]


def _decode_into(place: Tensor, message: Message) -> None:
    """Decode a message of entries, and write them into a slice of the result."""
    indices, values = decode_entries(message, len(place))
    if len(values) == len(place):
        place.copy_(values)
    else:
        place[indices.to(place.device)] = values.to(place.device)


def cost(n: int, load: Load, latency: float, rate: float) -> float:
    """Return the predicted seconds, assuming that workers choose their entries independently and evenly across ranges.

    The sum of m workers fills a fraction 1 - (1 - entries / d)^m of a range.
    """
    if n == 1:
        return 0.0
    length = load.d / n
    hops = [
        encoded_bytes(density(load.entries / max(load.d, 1), m) * length, round(length), load.width)
        for m in range(1, n + 1)
    ]
    return 2 * (n - 1) * latency + (sum(hops[:-1]) + (n - 1) * hops[-1]) / rate
