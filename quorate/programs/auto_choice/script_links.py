"""Measures the links of a script, whose run is long enough for measurements that no single delay can spoil."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from math import nan
from statistics import mean
from typing import Any

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.node import MAX_FULL_MESH, Node
from quorate.exchange.collectives.common.two_hops import StartHops, are_hops_connected, open_hops
from quorate.programs.auto_choice.shards import gather_from_shards
from quorate.programs.auto_choice.timings import (
    _ATTEMPTS,
    _ENTRIES,
    _QUICK,
    Timings,
    _gather_rows,
    gather_scalar,
    time_all_reduce,
)
from quorate.training.training import Training

_MOST_ENTRIES = 1 << 21  # of the last all-reduce, since a script sends buckets
_DISTANT = 0.01  # seconds of a small all-to-all from which on a ring takes long to measure
_LONG_PROBE = 0.1  # seconds, so that the delays of a busy processor matter little
_FIRST_PROBE = 1 << 9  # bytes for each peer
_PROBE_LANE = -1  # which no fragment has
_THINNER = 1.8  # times the best link's time, from which on a link is measured apart
_LEAST_PER_BYTE = 1e-10  # seconds
_STEADY = 4  # latencies that a transfer must take, so that TCP's slow start does not decide its time


async def measure_links(node: Node, training: Training, timings: Timings) -> Timings:
    """Measure all-reduce latency and bandwidth, and return the updated timings.

    The shards of a model share a link. They all call this, and send together, so each finds its share of the rate.
    """
    if await _are_links_distant(node, training):  # where all-reduces would take long to measure
        return timings.with_links(*await _probe_stream_links(node, training))
    timings = timings.with_links(*await _time_all_reduces(node, training))
    if _has_own_stream_links(node, training):
        timings = replace(timings, stream_links=await _probe_stream_links(node, training))
    return timings


def assume_links(timings: Timings, round_trip: float, per_byte: float) -> Timings:
    """Return the result of `measure_links` for known links, given the seconds of a round trip and of a byte."""
    return timings.with_links(*_convert_to_ring(round_trip, per_byte, len(timings.rates)))


def forecast_measuring(size: int, round_trip: float, per_byte: float) -> float:
    """Return the seconds that `measure_links` takes on such links; its all-reduces take about as long as its probe."""
    seconds = 2 * _STEADY * round_trip  # of the short messages before the probe
    length = _FIRST_PROBE
    while True:
        taken = round_trip + length * (size - 1) * per_byte
        seconds += taken
        if taken >= max(_LONG_PROBE, _STEADY * round_trip) or length >= 4 * _MOST_ENTRIES // size:
            return seconds
        length *= 4


async def _are_links_distant(node: Node, training: Training) -> bool:
    if not 2 < node.size <= MAX_FULL_MESH:
        return False
    began = node.now()
    await gather_scalar(node, training, 0.0)
    seconds = min(await gather_scalar(node, training, node.now() - began))  # the last worker waits for nobody
    return min(gather_from_shards(training, seconds)) >= _DISTANT


def _has_own_stream_links(node: Node, training: Training) -> bool:
    """Return whether a stream uses sockets, while all-reduces use NCCL, which may have NVLink or InfiniBand."""
    if not getattr(node, "between_gpus", False) or not 1 < node.size <= MAX_FULL_MESH:
        return False
    open_hops(node)
    return all(gather_from_shards(training, are_hops_connected(node)))


async def _probe_stream_links(node: Node, training: Training) -> tuple[float, ...]:
    """Return the result of `_time_all_reduces` from the messages that streaming would send."""
    gather = partial(gather_from_shards, training)
    latency, per_byte, _ = await _probe(node, open_hops(node), range(node.size), gather_shards=gather)
    return tuple(_convert_to_ring(latency, per_byte, node.size))


def _convert_to_ring(latency: float, per_byte: float, size: int) -> list[float]:
    """A ring has a hop for each peer, and an all-reduce moves 2 / n of its bytes to each."""
    return [latency * (size - 1), 2 * per_byte * (size - 1) / size]


async def _probe(
    node: Node,
    start_hops: StartHops,
    ranks: Sequence[int],
    get_arrivals: Callable[[], list[float]] | None = None,
    gather_shards: Callable[[float], list[float]] = lambda number: [number],
) -> tuple[float, float, Tensor]:
    """Let some workers send ever more bytes to each other.

    Returns:
        The latency, a link's seconds for each byte, and for each worker the seconds until it had all its bytes. These
        are followed by the seconds of each sender's bytes, if `get_arrivals` tells them.
    """
    length = 1 if get_arrivals is None else 1 + len(ranks)
    like = [(torch.empty(length, dtype=torch.float64, device="cpu"),)] * len(ranks)

    async def send(size: int) -> Tensor:
        began = node.now()

        def read_clock(_: list[Message]) -> Message:
            arrivals = [] if get_arrivals is None else [get_arrivals()[each] for each in ranks]
            return (torch.tensor([node.now() - began, *arrivals], dtype=torch.float64, device="cpu"),)

        parts = [(torch.zeros(size, dtype=torch.uint8, device="cpu"),)] * len(ranks)
        return torch.stack([each for (each,) in await start_hops(parts, read_clock, like, _PROBE_LANE)])

    await send(1)  # which waits for the connections
    latency = max(gather_shards(mean((await send(1))[:, 0].tolist())))
    size = _FIRST_PROBE
    while True:
        times = await send(size)
        taken = max(gather_shards(mean(times[:, 0].tolist())))
        if taken >= max(_LONG_PROBE, _STEADY * latency) or size >= 4 * _MOST_ENTRIES // len(ranks):
            return latency, max(0.0, taken - latency) / size / (len(ranks) - 1), times
        size *= 4


async def measure_each_link(node: Any, training: Training, timings: Timings) -> tuple[Timings, list[float]]:
    """Return the timings that real workers would have on their best links, and how many times slower each one's is."""
    if not 2 < node.size <= MAX_FULL_MESH:
        return timings, [1.0] * node.size
    ranks = list(range(node.size))
    while True:  # a thin link hides the rate of all others, which are therefore measured again without it
        latency, per_byte, times = await _probe(node, node._open_hops(ranks), ranks, node._get_arrivals)
        others = [ranks[each] for each in list_good_links(times[:, 1:])]
        if node.rank not in others:  # the others have waited only for a part of its bytes
            per_byte *= float(times[:, 0].max() / times[:, 0].mean())
        if node.rank not in others or not 2 <= len(others) < len(ranks):
            break
        ranks = others
    rows = await _gather_rows(node, training, [max(per_byte, _LEAST_PER_BYTE), latency, node.progress[1]])
    for _ in range(int(max(row[2] for row in rows) - rows[node.rank][2])):
        node.count_call()  # by their counts, the workers tell who waits for whom
    best, latency, _ = min(rows)
    return timings.with_links(*_convert_to_ring(latency, best, node.size)), [row[0] / best for row in rows]


def list_good_links(seconds: Tensor) -> list[int]:
    """Return the workers that don't have the thinnest links, given the time (n, n) by receiver and sender."""
    seconds = seconds.clone().fill_diagonal_(nan)
    typical = torch.maximum(seconds.nanmedian(0).values, seconds.nanmedian(1).values).tolist()
    limit = max(_THINNER * min(typical), max(typical) / 2)
    return [number for number, each in enumerate(typical) if each <= limit]


async def _time_all_reduces(node: Node, training: Training) -> list[float]:
    """Return the all-reduce latency in seconds, and the seconds per byte; a time that decides is measured twice."""
    measure = partial(time_all_reduce, node, training)

    async def gather(seconds: float) -> list[float]:
        return gather_from_shards(training, max(await gather_scalar(node, training, seconds)))

    await measure(1)  # after which all workers begin at the same time
    attempts = [await measure(1) for _ in range(_ATTEMPTS)]
    latency = max(await gather(min(attempts)))
    enough = max(_STEADY * latency, _QUICK)
    most = int(min(*gather_from_shards(training, len(training.initial())), _MOST_ENTRIES))
    count = min(most, _ENTRIES)
    while True:
        taken = max(await gather(await measure(count)))
        if taken >= enough or count == most:
            again = await measure(count)
            taken = max(await gather(min(taken, again)))
        if taken >= enough or count == most:
            return [latency, max(0.0, taken - latency) / (4 * count)]
        count = min(4 * count, most)
