"""Choose the fraction of an all-reduce that each worker sums, according to its links, and predict the time.

For tensors of size 1, a worker that sums the fraction w sends 1 - w of its own tensor and (n - 1) w of the sum, and
receives as much. So the time is the least t with 1 + (n - 2) w_i <= t r_i for all i, where r_i is the slower of a
worker's two links, and the fractions sum to 1: a linear program whose solution has a closed form. It is computed in
Python's floats, because all workers must find the same fractions, whatever their machines.

Source: Diskin et al., "Distributed Deep Learning in Open Collaborations", NeurIPS 2021, section 3.2 (the linear
program, here for workers that all compute gradients).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from math import sqrt
from typing import NamedTuple

from quorate.core.cluster import Cluster, values_by_machine
from quorate.exchange.collectives._fair_sharing import Kind, Transfer, makespan

_FASTEST = 1e15  # bytes per second, in place of links without a limit
_MOST_KINDS = 32  # of links, up to which their sharing is computed: about a second, once
_MOST_PIECES = 32
_MOST_MESSAGES = 1024  # pieces that a worker sends to be summed
_MESSAGE = 0.3e-3  # seconds of a worker's processor per message over gloo
_WORTH_IT = 0.9  # of a ring's time; the prediction may be too low by a twentieth


class Plan(NamedTuple):
    """The plan of a load-balanced all-reduce.

    Args:
        shares: the fraction of the entries that each worker sums; None to use a ring.
        pieces: the number of chunks per worker's share, which are sent one after the other.
        seconds: the predicted time.
    """

    shares: tuple[float, ...] | None
    pieces: int
    seconds: float


def least_time(up: Sequence[float], down: Sequence[float]) -> tuple[float, tuple[float, ...]]:
    """Return the minimum time of an all-reduce of size 1, and the fraction of the entries that each worker sums.

    Args:
        up: each worker's uplink rate.
        down: each worker's downlink rate.
    """
    n, rates = len(up), [min(pair) for pair in zip(up, down, strict=True)]
    if n < 3:  # each sends and receives 1, whatever the shares
        return (0.0 if n == 1 else 1 / min(rates)), (1 / n,) * n
    seconds = max(1 / min(rates), 2 * (n - 1) / sum(rates))
    room = [max(0.0, seconds * rate - 1) for rate in rates]
    return seconds, tuple(each / sum(room) for each in room)


def plan(cluster: Cluster, ranks: Sequence[int], size: float) -> Plan:
    """Plan an all-reduce on a cluster: with shares that match the workers' links, or as a ring unless that is slower.

    Args:
        ranks: the workers' ranks in the cluster.
        size: bytes of the tensor.
    """
    n = len(ranks)
    if n == 1:
        return Plan(None, 1, 0.0)
    up, down, latencies = _links(cluster, ranks)
    nearest, most_distant = (sum(sorted(latencies, reverse=far)[:2]) for far in (False, True))
    slowest, fastest = min(*up, *down), max(*up, *down)
    hops, chunk = 2 * (n - 1), size / n
    # At least: the slowest link passes all chunks, and each chunk passes all links.
    ring = max(hops * chunk / slowest + nearest, hops * (nearest + chunk / fastest))
    shares, per_byte = _shares_and_time(up, down)
    start = most_distant + (hops * _MESSAGE if cluster.transport == "gloo" else 0.0)  # of each piece
    moving = per_byte * size
    most = min(_MOST_PIECES, _MOST_MESSAGES // n)
    pieces = max(1, min(most, int(sqrt(moving / start))) if start else most)
    seconds = (pieces + 1) * (moving / pieces + start)
    return Plan(shares, pieces, seconds) if seconds < _WORTH_IT * ring else Plan(None, 1, ring)


def _links(cluster: Cluster, ranks: Sequence[int]) -> tuple[tuple[float, ...], tuple[float, ...], tuple[float, ...]]:
    """Return each worker's uplink and downlink rates in bytes per second, and its latency."""
    up, down, latency = (values_by_machine(cluster, max(ranks) + 1, key) for key in ("uplink", "downlink", "latency"))
    return (
        tuple(min(up[rank], _FASTEST) for rank in ranks),
        tuple(min(down[rank], _FASTEST) for rank in ranks),
        tuple(latency[rank] for rank in ranks),
    )


@lru_cache(maxsize=64)
def _shares_and_time(up: tuple[float, ...], down: tuple[float, ...]) -> tuple[tuple[float, ...], float]:
    """Return the fraction that each worker sums, and the seconds per byte if transfers share the links fairly.

    A transfer is always limited by one of its two links, which is saturated meanwhile. So it takes at most the time of
    both, which is the prediction if there are many kinds of links.
    """
    bound, shares = least_time(up, down)
    counts = Counter(zip(up, down, shares, strict=True))
    if len(counts) > _MOST_KINDS:
        return shares, 2 * bound
    kinds = [Kind(count, *links) for (*links, _), count in counts.items()]
    sizes = {}
    for src, (_, _, summed) in enumerate(counts):
        for dst, (_, _, wanted) in enumerate(counts):
            sizes[Transfer(src, dst, 0)] = wanted
            sizes[Transfer(src, dst, 1)] = summed
    return shares, makespan(kinds, sizes)
