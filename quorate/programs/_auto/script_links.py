"""Measures the links of a script, whose run is long enough for measurements that no single delay can spoil."""

from __future__ import annotations

from functools import partial
from statistics import mean

import torch

from quorate.core.messages import Message
from quorate.core.node import MAX_FULL_MESH, Node
from quorate.exchange.collectives._two_hops import open_hops
from quorate.programs._auto.timings import _ATTEMPTS, _ENTRIES, _QUICK, Timings, gather_scalar, time_all_reduce
from quorate.training.training import Training

_MOST_ENTRIES = 1 << 21  # of the last all-reduce, since a script sends buckets
_DISTANT = 0.01  # seconds of a small all-to-all from which on a ring takes long to measure
_LONG_PROBE = 0.1  # seconds, so that the delays of a busy processor matter little
_FIRST_PROBE = 1 << 9  # bytes for each peer
_PROBE_LANE = -1  # which no fragment has
_STEADY = 4  # latencies that a transfer must take, so that TCP's slow start does not decide its time


async def measure_links(node: Node, training: Training, timings: Timings) -> Timings:
    """Measure all-reduce latency and bandwidth, and return the updated timings."""
    found = await _probe_distant_links(node, training) or await _time_all_reduces(node, training)
    return timings.with_links(*found)


async def _probe_distant_links(node: Node, training: Training) -> list[float]:
    """Return the result of `_time_all_reduces` from the messages that streaming would send.

    The result is [] if those all-reduces are quick anyway.
    """
    if not 2 < node.size <= MAX_FULL_MESH:
        return []
    began = node.now()
    await gather_scalar(node, training, 0.0)
    if min(await gather_scalar(node, training, node.now() - began)) < _DISTANT:  # the last worker waits for nobody
        return []
    start_hops = open_hops(node)
    like = [(torch.empty(1, dtype=torch.float64, device="cpu"),)] * node.size

    async def probe(size: int) -> float:
        """Send `size` bytes to each worker, and return the mean of the seconds until a worker has all of its own."""
        began = node.now()

        def read_clock(_: list[Message]) -> Message:
            return (torch.tensor([node.now() - began], dtype=torch.float64, device="cpu"),)

        parts = [(torch.zeros(size, dtype=torch.uint8, device="cpu"),)] * node.size
        return mean(float(each) for (each,) in await start_hops(parts, read_clock, like, _PROBE_LANE))

    await probe(1)  # which waits for the connections
    latency = await probe(1)
    size = _FIRST_PROBE
    while (taken := await probe(size)) < max(_LONG_PROBE, _STEADY * latency) and size < 4 * _MOST_ENTRIES // node.size:
        size *= 4
    # A ring has a hop for each peer, and an all-reduce moves 2 / n of its bytes to each.
    return [latency * (node.size - 1), 2 * max(0.0, taken - latency) / size / node.size]


async def _time_all_reduces(node: Node, training: Training) -> list[float]:
    """Return the all-reduce latency in seconds, and the seconds per byte; a time that decides is measured twice."""
    measure = partial(time_all_reduce, node, training)
    gather = partial(gather_scalar, node, training)
    await measure(1)  # after which all workers begin at the same time
    attempts = [await measure(1) for _ in range(_ATTEMPTS)]
    latency = max(await gather(min(attempts)))
    enough = max(_STEADY * latency, _QUICK)
    most = min(len(training.initial()), _MOST_ENTRIES)
    count = min(most, _ENTRIES)
    while True:
        taken = max(await gather(await measure(count)))
        if taken >= enough or count == most:
            again = await measure(count)
            taken = max(await gather(min(taken, again)))
        if taken >= enough or count == most:
            return [latency, max(0.0, taken - latency) / (4 * count)]
        count = min(4 * count, most)
