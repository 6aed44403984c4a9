"""gTop-k: sums go up a binomial tree, each cut to its k largest entries, and the k that remain are broadcast.

The bytes do not grow with the number of workers, but there are 2 log2(n) messages of k entries one after the other.
Most entries are dropped from the sum, and go into the residual of the worker that sent them. Where a partial sum was
cut at an index that other workers' entries bring into the result, the worker that cut it keeps that part. So the
algorithm needs error feedback, and with it nothing is lost.

Source: Shi et al., "A distributed synchronous SGD algorithm with global top-k sparsification for low bandwidth
networks", ICDCS 2019, algorithms 2 to 4. There, what is cut at an index of the result is lost.
"""

from __future__ import annotations

from collections.abc import Sequence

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
    encode_entries,
    encoded_bytes,
    like_entries,
    lossy,
    next_tag,
    own_entries,
)


@lossy
async def tree(node: Node, mine: SparseMessage) -> SparseSum:
    """Sum all workers' entries along a binomial tree, keeping only the largest at each merge; see `SparseCollective`.

    The sum of two messages keeps as many entries as the longer one has.
    """
    n, rank, own = node.size, node.rank, own_entries(mine)
    total, part = mine.zeros(), Entries(own.indices, own.values * mine.share)
    d = len(total)
    to_parent = rank & -rank or 1 << (n - 1).bit_length()  # the lowest bit that is set
    children = [rank + (1 << k) for k in range(to_parent.bit_length() - 1) if rank + (1 << k) < n]
    cut: list[Entries] = []
    with next_tag(node) as tag:
        coming = [node.recv(child, like_entries(own.values, d), tag) for child in children]
        down = node.recv(rank - to_parent, like_entries(own.values, d), tag) if rank else None
        for every in coming:
            piece = decode_entries((await every)[1], d)
            part, off = _split_largest(add_entries(part, piece, d), max(len(part.indices), len(piece.indices)))
            cut.append(off)
        chosen: Message = encode_entries(part, d)
        if down is not None:
            up = node.send(rank - to_parent, chosen, tag)
            _, chosen = await down
            await up
        for child in reversed(children):
            await node.send(child, chosen, tag)
    indices, values = decode_entries(chosen, d)
    total[indices.to(total.device)] = values.to(total.device)
    return SparseSum(total, _collect_dropped(own, mine.share, indices, cut, d))


def _split_largest(part: Entries, count: int) -> tuple[Entries, Entries]:
    """Split sparse entries into the `count` with the largest absolute values, and the rest."""
    kept = torch.zeros(len(part.indices), dtype=torch.bool, device="cpu")
    kept[part.values.abs().topk(min(count, len(kept)), sorted=False).indices] = True
    return Entries(part.indices[kept], part.values[kept]), Entries(part.indices[~kept], part.values[~kept])


def _collect_dropped(own: Entries, share: float, result: Tensor, cut: Sequence[Entries], d: int) -> Entries:
    """Return the entries that go into this worker's residual, in the units of its own update.

    Args:
        result: the indices of the entries in the final sum.
        cut: the entries that this worker has cut off partial sums.
    """
    out = ~torch.isin(own.indices, result, assume_unique=True)
    dropped = Entries(own.indices[out], own.values[out])
    for part in cut:
        lost = torch.isin(part.indices, result, assume_unique=True)
        if share and bool(lost.any()):
            dropped = add_entries(dropped, Entries(part.indices[lost], part.values[lost] / share), d)
    return dropped


def cost(n: int, load: Load, latency: float, rate: float) -> float:
    """Return the predicted seconds: exact if n is a power of two and messages match `load`, else an upper bound."""
    levels = (n - 1).bit_length()
    return 2 * levels * (latency + encoded_bytes(load.entries, load.d, load.width) / rate)
