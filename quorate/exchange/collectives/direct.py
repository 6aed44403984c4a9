"""Every worker sends its tensor to all others over point-to-point connections: one latency; several may overlap.

As `naive`, but messages of different collectives are distinguished by the order in which the collectives start, so that
several buckets can be summed at once. No message waits until its receiver is ready.
"""

from __future__ import annotations

from collections.abc import Awaitable

from torch import Tensor

from quorate.core.messages import Message, Ragged
from quorate.core.node import Node
from quorate.exchange.collectives import between_gpus, flat


def direct(node: Node, tensor: Tensor, scale: float = 1.0) -> Awaitable[Tensor]:
    """All-reduce tensors (d,) by sending them to all workers directly; see `Collective`.

    Takes O(n d) memory; it starts at once.
    """
    own = flat(tensor, scale)
    if between_gpus(
        node, own
    ):  # NCCL gathers them without going through host memory, and keeps concurrent calls apart as well
        return _sum(node.all_gather((own,)), tensor)
    return _sum(node.all_gather(Ragged((own,)), Ragged((own.to("meta"),))), tensor)


async def _sum(coming: Awaitable[list[Message]], like: Tensor) -> Tensor:
    """Await the gathered tensors, sum them in rank order, and return the sum in the shape of `like`."""
    messages = await coming
    total = messages[0][0]
    for (each,) in messages[1:]:
        total = total + each
    return total.view(like.shape)


def cost(n: int, bytes: float, latency: float, rate: float) -> float:
    """Return the exact seconds of this all-reduce on equal links."""
    return latency + (n - 1) * bytes / rate if n > 1 else 0.0
