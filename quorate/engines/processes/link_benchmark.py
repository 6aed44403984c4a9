"""Measurement of the network between real workers: latency, bandwidth, and the processor's time for messages."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from math import inf
from statistics import median
from typing import Any

import torch
from torch import Tensor

from quorate.core.device_time import finish
from quorate.core.messages import Ragged
from quorate.core.node import MAX_FULL_MESH
from quorate.engines.processes.node import ProcessNode
from quorate.engines.simulator.network import GLOO
from quorate.exchange.codec_choice import LinkModel

_FEW = 16  # float32 entries: above the 8 bytes up to which gloo's ring sends without a request
_SMALLEST, _GROWTH, _LARGEST = 16 << 10, 2, 4 << 20  # float32 entries of the all-reduces that measure the bandwidth
_LONG, _SHORT = 0.07, 0.25  # seconds of transfer that suffice for the bandwidth; seconds below which it is repeated
_LATENCY_SECONDS, _REPEATS = 0.15, 5  # time and repetitions for one latency, at most
_OVERHEADS = 15  # all-gathers whose median counts
_GATHERS = 3  # timed together, since the workers do not start at the same instant


def measure_link(node: ProcessNode) -> LinkModel:
    """Measure the link; all workers call this at the same time, and get the same result.

    Takes about a second at 10 Mbit/s and 10 ms, less on faster links. The slowest worker counts. Connections between
    workers are made if there are none yet.

    Raises:
        PeerError: if a worker does not take part.
    """
    if node.size == 1:
        return LinkModel(1, inf, 0.0, 0.0)
    few = torch.zeros(_FEW, device=node.device)
    all_reduce = _measure_latency(node, lambda: node.all_reduce(few))
    all_gather = inf
    if not node.between_gpus:
        like = Ragged((few.to("meta"),))
        all_gather = _measure_latency(node, lambda: node.all_gather(Ragged((few,)), like), _GATHERS)
    return LinkModel(node.size, _measure_bandwidth(node, all_reduce), all_reduce, all_gather)


def message_overhead(node: ProcessNode, latency: float) -> float | None:
    """Measure the CPU seconds that a worker spends on one message to another worker; all workers call this at once.

    An all-gather of a few bytes takes one latency, plus this overhead for every other worker. All workers compute at
    the same time, so that workers on one machine share its processors as they do in a run.

    Args:
        latency: one-way latency in seconds between the two most distant workers.

    Returns:
        The overhead; None if there are no point-to-point connections.
    """
    if not node.supports_point_to_point or not 1 < node.size <= MAX_FULL_MESH:
        return None
    message = Ragged((torch.zeros(_FEW, device="cpu"),))
    taken = [_time_calls(node, lambda: node.all_gather(message, message)) for _ in range(1 + _OVERHEADS)]
    return max(0.0, median(taken[1:]) - latency - GLOO.overhead) / (node.size - 1)


def _measure_bandwidth(node: ProcessNode, latency: float) -> float:
    """Return bytes per second, from all-reduces that grow until the transfer takes long enough."""
    entries = _SMALLEST
    while True:
        all_reduce = partial(node.all_reduce, torch.zeros(entries, device=node.device))
        seconds = all_reduce_max(node, _time_calls(node, all_reduce))
        if seconds < _SHORT:
            seconds = min(seconds, all_reduce_max(node, _time_calls(node, all_reduce)))
        if seconds - latency >= _LONG or entries >= _LARGEST:
            size = 2 * (node.size - 1) / node.size * 4 * entries
            return size / max(seconds - latency, seconds / 10)
        entries *= _GROWTH


def _measure_latency(node: ProcessNode, call: Callable[[], Any], calls: int = 1) -> float:
    """Return the seconds that a collective takes: the minimum of a few timings, after a warm-up call."""
    _time_calls(node, call)
    first = all_reduce_max(node, _time_calls(node, call, calls))
    repeats = max(1, min(_REPEATS, int(_LATENCY_SECONDS / first)))
    return min([first, *(all_reduce_max(node, _time_calls(node, call, calls)) for _ in range(repeats))]) / calls


def _time_calls(node: ProcessNode, call: Callable[[], Any], calls: int = 1) -> float:
    """Return the wall time in seconds of starting and awaiting a collective `calls` times."""
    began = time.perf_counter()
    for _ in range(calls):
        call().wait()
    finish(node.device)
    return time.perf_counter() - began


def all_reduce_max(node: ProcessNode, number: float) -> float:
    """Return the maximum of a number over all workers."""
    return max(map(float, gather_numbers(node, torch.tensor([number], dtype=torch.float64, device="cpu"))))


def gather_numbers(node: ProcessNode, numbers: Tensor) -> list[Tensor]:
    """All-gather a tensor of the same shape on all workers, and return each worker's tensor on the CPU, by rank."""
    return [message[0].cpu() for message in node.all_gather((numbers.to(node.device),)).wait()]
