"""Automatic choice of the sparse collective with the shortest predicted time.

It depends on the size of the messages, the number of workers, and the latency and rate of the links.

Source: Renggli et al., "SparCML: high-performance sparse communication for machine learning", SC 2019, section 5, which
chooses by the expected density of the sum.
"""

from __future__ import annotations

from collections.abc import Awaitable

from quorate.core.cluster import Rate, Seconds
from quorate.core.node import Node
from quorate.exchange.collectives.auto import on_gloo as dense_on_gloo
from quorate.exchange.sparse_collectives import (
    Load,
    SparseCollective,
    SparseCost,
    SparseMessage,
    SparseSum,
    dense,
    gather,
    ring,
    tree,
)

_ALGORITHMS: dict[str, tuple[SparseCollective, SparseCost]] = {
    "gather": (gather.gather, gather.cost),
    "ring": (ring.ring, ring.cost),
    "tree": (tree.tree, tree.cost),
    "dense": (dense.dense, dense.cost),
}
_SECONDS_PER_MESSAGE = 0.3e-3  # of a worker's own time; measured
_WORTH_IT = 0.8  # of the seconds of `gather`, which drops nothing, and whose time does not depend on others' choices


def auto(node: Node, mine: SparseMessage, *, latency: Seconds = 100e-6, rate: Rate = 125e6) -> Awaitable[SparseSum]:
    """Sum all workers' sparse messages by the algorithm predicted to be fastest; see `SparseCollective`.

    The choice depends on nothing but the arguments, so that it is the same on all workers and engines. `tree` is among
    the choices if there is error feedback, which keeps the entries that it drops.

    Args:
        latency: seconds one way between two workers.
        rate: bytes per second that a worker can send, and receive at the same time.
    """
    algorithm, _ = _ALGORITHMS[
        choose_algorithm(node.size, mine.load(), latency, rate, tree_too=mine.has_error_feedback)
    ]
    return algorithm(node, mine)


def choose_algorithm(
    n: int, load: Load, latency: float = 100e-6, rate: float = 125e6, *, tree_too: bool = False
) -> str:
    """Return the name of the fastest algorithm on real processes: `gather`, unless another saves a fifth of its time.

    Args:
        tree_too: whether `tree` may be used.
    """
    seconds = {name: on_gloo(name, n, load, latency, rate) for name in _ALGORITHMS if tree_too or name != "tree"}
    best = min(seconds, key=seconds.__getitem__)
    return best if seconds[best] < _WORTH_IT * seconds["gather"] else "gather"


def on_gloo(name: str, n: int, load: Load, latency: float, rate: float) -> float:
    """Predict the named sparse collective's seconds on real processes: its cost formula plus overhead per message.

    Messages on point-to-point connections don't wait until the receiver is ready, unlike those of gloo's all-reduce.
    """
    if n == 1:
        return 0.0
    if name == "dense":
        return dense_on_gloo("backend", n, load.dense, latency, rate)
    messages = {"gather": 1, "ring": 2 * (n - 1), "tree": 2 * (n - 1).bit_length()}[name]
    return _ALGORITHMS[name][1](n, load, latency, rate) + messages * _SECONDS_PER_MESSAGE


def cost(n: int, load: Load, latency: float, rate: float) -> float:
    """Return the predicted seconds of the lossless algorithm that `auto` would choose."""
    return _ALGORITHMS[choose_algorithm(n, load, latency, rate)][1](n, load, latency, rate)
