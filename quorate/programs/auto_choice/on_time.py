"""Chooses how the workers of a divided step average their gradients: exactly, or with as many bits as are free."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.exchange.coded.buckets import BITS, EXACT, divide_model, make_buckets
from quorate.programs.auto_choice.timings import Timings
from quorate.programs.auto_choice.ways import Way
from quorate.programs.local_steps.planner import Workers

_FREE = 1.02  # times the shortest step, up to which more bits are taken
_BACKWARD = 2 / 3  # of a micro-batch's time
_HEADERS = 200  # bytes of a short message's packet, of its acknowledgement, and of its Huffman table
_BUCKET_SECONDS = 1.5e-3  # of a worker's own calls
_CPU_SECONDS = {EXACT: 3e-9, 8: 5e-9}  # for each weight; see `benchmarks.slow_links.coding_cost`
_CPU_SECONDS_WITH_AXES = 15e-9


@lru_cache(maxsize=2 * len(BITS))
def measure_buckets(shapes: tuple[torch.Size, ...], dtype: torch.dtype, bits: int) -> list[tuple[int, int]]:
    """Return the entries and the usual bytes of each bucket."""
    buckets = make_buckets(divide_model(shapes), bits, torch.empty(0, dtype=dtype, device="meta"), len(shapes))
    return [(sum(piece.entries for piece in each.pieces), each.usual_bytes) for each in buckets]


def forecast_exchange(layout: Layout, like: Tensor, bits: int, timings: Timings, backward: float = 0.0) -> float:
    """Return the seconds by which coded gradients lengthen a step.

    Args:
        like: A template of the parameters (d,).
        backward: The seconds of the backward pass during which buckets leave; 0 if they don't.
    """
    timings = timings.for_stream()
    size = len(timings.rates)
    buckets = measure_buckets(tuple(shape for _, shape, _ in layout.parameters.places), like.dtype, bits)
    total = max(1, layout.parameters.numel)
    coding = _BUCKET_SECONDS * len(buckets)
    if like.is_cpu:
        coding += _CPU_SECONDS.get(bits, _CPU_SECONDS_WITH_AXES) * total
    ready = sent = 0.0
    for entries, length in buckets:
        ready += backward * entries / total
        # Both hops together move as many bytes as an all-reduce, whose ring has two hops for each peer.
        sent = max(sent, ready) + (length + size * _HEADERS) / timings.rate
    return sent - backward + timings.latency / max(1, size - 1) + coding


def list_coded_ways(
    plain: Way, layout: Layout, like: Tensor, workers: Workers, timings: Timings, is_early: bool
) -> list[Way]:
    """Return a strategy for each number of bits, the most first, given the one with a plain all-reduce."""
    backward = 0.0
    if is_early:
        backward = _BACKWARD * min(workers.exact_seconds, workers.whole_seconds / workers.pieces.micro_batches)
    ways = []
    for bits in reversed(BITS):
        seconds = workers.exact_seconds + forecast_exchange(layout, like, bits, timings, backward)
        ways.append(replace(plain, bits=bits, seconds=seconds))
    return ways


def pick_most_exact(ways: Sequence[Way]) -> Way:
    """Return the first strategy that is nearly as fast as the fastest."""
    least = min(each.seconds for each in ways)
    return next(each for each in ways if each.seconds <= _FREE * least)
