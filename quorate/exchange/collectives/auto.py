"""Automatic choice of the all-reduce algorithm with the shortest predicted time.

It depends on the bytes of the tensor, the number of workers, and the latency and rate of the links.

Source: Thakur, Rabenseifner and Gropp, "Optimization of collective communication operations in MPICH", International
Journal of High Performance Computing Applications 19(1), 2005, sections 3 (the model of costs) and 4.5 (the choice by
length).
"""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial
from typing import Any

from torch import Tensor

from quorate.core.cluster import Rate, Seconds
from quorate.core.messages import size_in_bytes
from quorate.core.node import MAX_FULL_MESH, Node
from quorate.exchange.collectives import (
    Collective,
    Cost,
    backend,
    between_gpus,
    direct,
    halving_doubling,
    load_balanced,
    naive,
    ring,
    tree,
)

_ALGORITHMS: dict[str, tuple[Collective, Cost]] = {
    "backend": (backend.backend, backend.cost),
    "direct": (direct.direct, direct.cost),
    "naive": (naive.naive, naive.cost),
    "tree": (tree.tree, tree.cost),
    "halving_doubling": (halving_doubling.halving_doubling, halving_doubling.cost),
    "ring": (ring.ring, ring.cost),
    "load_balanced": (load_balanced.load_balanced, load_balanced.cost),  # on equal links, a ring
}
_OVERLAP = ("backend", "direct")  # several of these may run at once
_OWN_TIME = 0.5e-3  # seconds of a worker's own time for our messages; measured
_WORTH_IT = 0.8


def auto(
    node: Node,
    tensor: Tensor,
    scale: float = 1.0,
    *,
    latency: Seconds = 100e-6,
    rate: Rate = 125e6,
    overlapping: bool = False,
) -> Awaitable[Tensor]:
    """All-reduce tensors (d,) by the algorithm predicted to be fastest; see `Collective`.

    The choice depends on nothing but the arguments, so that it is the same on all workers and engines. Where there are
    no point-to-point connections, `naive` replaces `direct`: it adds in the same order. On GPUs, it is `backend`: only
    NCCL connects them directly.

    Args:
        latency: seconds one way between two workers.
        rate: bytes per second that a worker can send, and receive at the same time.
        overlapping: whether to choose only among algorithms that can run concurrently.
    """
    if between_gpus(node, tensor):
        return backend.backend(node, tensor, scale)
    choice = choose_algorithm(node.size, size_in_bytes((tensor,)), latency, rate, overlapping)
    if choice == "direct" and not node.supports_point_to_point:
        choice = "backend" if overlapping else "naive"
    collective, _ = _ALGORITHMS[choice]
    return collective(node, tensor, scale)


def choose_algorithm(
    n: int, bytes: float, latency: float = 100e-6, rate: float = 125e6, overlapping: bool = False
) -> str:
    """Return the name of the fastest algorithm on real processes: `backend`, unless another saves a fifth of its time.

    `tree` is never the best: `halving_doubling` has its latencies and fewer bytes. `direct` is `naive` without waiting
    for the receiver; it needs a full mesh of connections, which is not built for more than 32 workers.
    """
    allowed = [name for name in (_OVERLAP if overlapping else _ALGORITHMS) if name != "direct" or n <= MAX_FULL_MESH]
    seconds = {name: on_gloo(name, n, bytes, latency, rate) for name in allowed}
    best = min(seconds, key=seconds.__getitem__)
    return best if seconds[best] < _WORTH_IT * seconds["backend"] else "backend"


def on_gloo(name: str, n: int, bytes: float, latency: float, rate: float) -> float:
    """Predict the seconds of the named all-reduce algorithm on real processes over gloo.

    gloo sends a message when the receiver has posted a buffer for it. Our algorithms post all buffers when they start,
    so that only the first message waits another latency; gloo's own algorithm waits for every message. `direct` uses
    point-to-point connections, on which a message never waits.
    """
    if n == 1:
        return 0.0
    if name == "backend":
        return latency + backend.on_gloo(n, bytes, latency, rate)
    waits = 0.0 if name == "direct" else latency
    return waits + _ALGORITHMS[name][1](n, bytes, latency, rate) + _OWN_TIME


def overlapping(collective: Any) -> Collective | None:
    """Return a variant of a collective that can run several times concurrently; None if it can't overlap.

    `auto` is restricted to the algorithms that can overlap; users' collectives are assumed not to.
    """
    if getattr(collective, "func", collective) is auto:
        return partial(auto, **{**getattr(collective, "keywords", {}), "overlapping": True})
    return collective if any(collective is _ALGORITHMS[name][0] for name in _OVERLAP) else None


def cost(n: int, bytes: float, latency: float, rate: float) -> float:
    """Return the predicted seconds of the algorithm that `auto` would choose."""
    return _ALGORITHMS[choose_algorithm(n, bytes, latency, rate)][1](n, bytes, latency, rate)
