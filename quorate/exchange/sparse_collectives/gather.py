"""All-gather of the encoded messages, which every worker decodes and sums: one latency, n - 1 times the bytes; default.

It works with the messages of every codec. Values that were quantised after their selection are sent quantised, and no
entry is dropped. With many workers it is slower than an all-reduce of whole updates: n - 1 sparse messages are longer
than one dense sum.
"""

from __future__ import annotations

from quorate.core.node import Node
from quorate.exchange.sparse_collectives import Load, SparseMessage, SparseSum


async def gather(node: Node, mine: SparseMessage) -> SparseSum:
    """All-gather the encoded messages, and sum them locally, with O(n k) memory; see `SparseCollective`."""
    return SparseSum(mine.total(await node.all_gather(mine.message, mine.like)))


def cost(n: int, load: Load, latency: float, rate: float) -> float:
    """Return the seconds of the all-gather; exact if all messages match `load` and use point-to-point connections."""
    return latency + (n - 1) * load.message_bytes / rate if n > 1 else 0.0
