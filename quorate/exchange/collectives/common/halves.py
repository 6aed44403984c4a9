"""The two halves of an all-reduce: reduce-scatter and all-gather, with shards of any size.

Both exchange messages pairwise, so each takes one latency. Sums are taken in rank order, so the result is bit-identical
to the collectives `naive` and `direct`, and does not depend on how the entries are sharded. Of d entries, a worker that
holds d / n sends (n - 1) / n d in either half.

All receives are posted at the call. Several calls may be in flight at once, if all workers make them in the same order;
no other message of tag 0 may be sent meanwhile.

Source: Thakur, Rabenseifner and Gropp, "Optimization of collective communication operations in MPICH", International
Journal of High Performance Computing Applications 19(1), 2005, section 4.4 (pairwise exchange).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.exchange.collectives import between_gpus


def reduce_scatter(node: Node, tensor: Tensor, sizes: Sequence[int], scale: float = 1.0) -> Awaitable[Tensor]:
    """Sum `scale * tensor` over all workers, and return this worker's shard of the sum.

    Args:
        tensor: this worker's tensor (d,); it is donated.
        sizes: the length of each worker's shard, in rank order; they sum to d, and may be 0.
    """
    if scale != 1:
        tensor.mul_(scale)
    return _sum(all_to_all(node, [(piece,) for piece in tensor.split(list(sizes))]))


async def _sum(coming: Awaitable[list[Message]]) -> Tensor:
    """Await all workers' messages, and sum their tensors in rank order."""
    (total,), *others = await coming
    for number, (each,) in enumerate(others):
        total = total.add_(each) if number else total + each  # the first sum is a new tensor
    return total


def all_gather(node: Node, share: Tensor, sizes: Sequence[int]) -> Awaitable[Tensor]:
    """Gather all workers' shards, concatenated in rank order, as a read-only tensor (d,).

    Args:
        share: this worker's shard, which may be modified after the await.
        sizes: the length of each worker's shard; they may be 0.
    """
    if between_gpus(node, share) and (at_once := _native_all_to_all(node)):
        return _await_and_concatenate(at_once([(share,)] * node.size, [(share.new_empty(size),) for size in sizes]))
    others = [rank for rank in range(node.size) if rank != node.rank]
    coming = {rank: node.recv(rank, (share.new_empty(sizes[rank]),)) for rank in others if sizes[rank]}
    sending = [node.send(rank, (share,)) for rank in others if len(share)]
    return _finish_gather(node.rank, share, coming, sending)


def _native_all_to_all(node: Node) -> Callable[[Sequence[Message], Sequence[Message]], Awaitable[list[Message]]] | None:
    """Return the engine's own all-to-all, if any; between GPUs, point-to-point messages go through host memory."""
    return getattr(node, "all_to_all", None)


async def _await_and_concatenate(coming: Awaitable[list[Message]]) -> Tensor:
    return torch.cat([each for (each,) in await coming])


async def _finish_gather(
    rank: int, share: Tensor, coming: dict[int, Awaitable[tuple[int, Message]]], sending: Sequence[Awaitable[None]]
) -> Tensor:
    """Await the pending receives and sends, and concatenate all workers' shards in rank order."""
    pieces = {rank: share} | {src: (await each)[1][0] for src, each in coming.items()}
    for every in sending:
        await every
    return torch.cat([pieces[src] for src in sorted(pieces)]) if coming else share


def all_to_all(node: Node, messages: Sequence[Message]) -> Awaitable[list[Message]]:
    """Send one message to each worker, and return the messages that all workers sent to this one, in rank order.

    Args:
        messages: one message for each worker; all messages to the same worker have equal shapes, and empty ones are not
            sent.
    """
    own = messages[node.rank]
    if any(between_gpus(node, each) for message in messages for each in message) and (
        at_once := _native_all_to_all(node)
    ):
        return at_once(messages, [own] * node.size)
    others = [rank for rank in range(node.size) if rank != node.rank]
    coming = {rank: node.recv(rank, own) for rank in others if _count_elements(own)}
    sending = [node.send(rank, messages[rank]) for rank in others if _count_elements(messages[rank])]
    return _finish_all_to_all(node, own, coming, sending)


async def _finish_all_to_all(
    node: Node, own: Message, coming: dict[int, Awaitable[tuple[int, Message]]], sending: Sequence[Awaitable[None]]
) -> list[Message]:
    """Await the pending receives and sends, and return the received messages in rank order."""
    found = {node.rank: own} | {src: (await each)[1] for src, each in coming.items()}
    for every in sending:
        await every
    return [found.get(rank, own) for rank in range(node.size)]


def _count_elements(message: Message) -> int:
    return sum(tensor.numel() for tensor in message)


async def gather(node: Node, share: Tensor, sizes: Sequence[int], root: int) -> Tensor | None:
    """Gather all workers' shards on `root`, concatenated in rank order; return None on the other workers."""
    if node.rank != root:
        if len(share):
            await node.send(root, (share,))
        return None
    others = [rank for rank in range(node.size) if rank != root and sizes[rank]]
    coming = {rank: node.recv(rank, (share.new_empty(sizes[rank]),)) for rank in others}
    return await _finish_gather(root, share, coming, ())
