"""The all-reduce of the engine: gloo's or NCCL's on real processes, a simulated ring on the simulator; the default.

Source: Patarasuk and Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations", Journal of Parallel
and Distributed Computing 69(2), 2009, section 4, which gloo and the simulator follow.
"""

from __future__ import annotations

from collections.abc import Awaitable

from torch import Tensor

from quorate.core.node import Node
from quorate.exchange.collectives.ring import cost as cost  # the simulated time


def backend(node: Node, tensor: Tensor, scale: float = 1.0) -> Awaitable[Tensor]:
    """Sum by `node.all_reduce`; see `quorate.exchange.collectives.Collective`."""
    return node.all_reduce(tensor, scale)


def on_gloo(n: int, bytes: float, latency: float, rate: float) -> float:
    """Predict the seconds of gloo's ring all-reduce, where each hop takes two latencies as the receiver asks first.

    Up to 8 bytes are one chunk, which all request at the start. Measured: `benchmarks/slow_links/collectives.py`.
    """
    return 2 * (n - 1) * ((1 if bytes <= 8 else 2) * latency + bytes / n / rate)
