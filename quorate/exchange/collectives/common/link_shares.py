"""Choose the fraction of an all-reduce that each worker sums, according to its links, and predict the time.

Let m workers have tensors of size 1. One that sums the fraction w sends 1 - w of its own tensor and (m - 1) w of the
sum, and receives as much. So the time is the least t with 1 + (m - 2) w_i <= t r_i for all i, where r_i is the slower
of a worker's two links, and the fractions sum to 1. A worker that only sums needs m w_i <= t r_i, and one that accepts
no connections has w_i = 0. This linear program has a solution in closed form. It is computed in Python's floats,
because all workers must find the same fractions, whatever their machines.

Source: Diskin et al., "Distributed Deep Learning in Open Collaborations", NeurIPS 2021, section 3.2.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from functools import lru_cache
from math import sqrt
from typing import NamedTuple

from quorate.core.cluster import Cluster, values_by_machine
from quorate.exchange.collectives.common.fair_sharing import Kind, Transfer, makespan

_FASTEST = 1e15  # bytes per second, in place of links without a limit
_MOST_KINDS = 32  # of links, up to which their sharing is computed: about a second, once
_MOST_PIECES = 32
_MOST_MESSAGES = 1024  # pieces that a worker sends to be summed
_MESSAGE = 0.3e-3  # seconds of a worker's processor per message over gloo
_NEGLIGIBLE = 1e-9  # a share that only rounding has left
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


class Links(NamedTuple):
    """What the shares of an all-reduce depend on.

    Args:
        rates: the bytes per second of each worker's slower direction.
        start: the seconds that each piece of the shares takes besides its bytes, if all workers have shares.
    """

    rates: tuple[float, ...]
    start: float


def least_time(
    up: Sequence[float], down: Sequence[float], closed: Collection[int] = (), senders: int | None = None
) -> tuple[float, tuple[float, ...]]:
    """Return the minimum time of an all-reduce of size 1, and the fraction of the entries that each worker sums.

    Args:
        up: each worker's uplink rate.
        down: each worker's downlink rate.
        closed: the workers that sum nothing; with fewer than three senders, not all of these.
        senders: the number of workers that have a tensor and get the sum, which are the first ones; None for all.
    """
    rates = [min(pair) for pair in zip(up, down, strict=True)]
    m = senders or len(rates)
    summing = [rank for rank in range(m) if rank not in closed]
    room = [0.0] * len(rates)
    if m < 3:  # each of two sends and receives 1, whatever the shares
        seconds = (m - 1) / min(rates[:m])
        for rank in summing:
            room[rank] = 1.0
    else:
        only_summing = {rank: rates[rank] * (m - 2) / m for rank in range(m, len(rates)) if rank not in closed}
        capacity = sum(rates[rank] for rank in summing) + sum(only_summing.values())
        seconds = max(1 / min(rates[:m]), (m - 2 + len(summing)) / capacity)
        for rank in summing:
            room[rank] = max(0.0, seconds * rates[rank] - 1)
        for rank, rate in only_summing.items():
            room[rank] = seconds * rate
    total = sum(room)
    return seconds, tuple(each / total for each in room)


def plan_shares(links: Links, size: float, closed: Collection[int] = (), senders: int | None = None) -> Plan:
    """Plan an all-reduce of `size` bytes that is never a ring; see `least_time`.

    The workers with less than half of an equal share get none, if their messages would cost more than they save.
    """
    optimal = _plan_pieces(links, size, closed, senders)
    assert optimal.shares is not None
    m = senders or len(links.rates)
    small = {rank for rank in range(m) if 2 * m * optimal.shares[rank] < 1}
    return min(optimal, _plan_pieces(links, size, small | set(closed), senders), key=lambda each: each.seconds)


def _plan_pieces(links: Links, size: float, closed: Collection[int], senders: int | None) -> Plan:
    """Return the plan with the shares of the linear program, and the best number of pieces."""
    per_byte, shares = least_time(links.rates, links.rates, closed, senders)
    m = senders or len(shares)
    # Without pieces, the terms travel first and then the sums. Only the excess of that shrinks with more pieces, and
    # equal links have none.
    phase = max(
        (max(1 - share, (m - 1) * share) if rank < m else m * share) / rate
        for rank, (share, rate) in enumerate(zip(shares, links.rates, strict=True))
    )
    excess = max(0.0, 2 * phase - per_byte) * size
    start = links.start * sum(share > _NEGLIGIBLE for share in shares) / len(shares)  # only these get messages
    pieces = _count_pieces(len(shares), excess, start)
    return Plan(shares, pieces, per_byte * size + excess / pieces + (pieces + 1) * start)


def describe_links(cluster: Cluster, ranks: Sequence[int]) -> Links:
    """Return the links of some machines of a cluster."""
    up, down, latencies = _links(cluster, ranks)
    start = sum(sorted(latencies, reverse=True)[:2])
    if cluster.transport == "gloo":
        start += 2 * (len(ranks) - 1) * _MESSAGE
    return Links(tuple(map(min, up, down)), start)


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
    nearest = sum(sorted(latencies)[:2])
    slowest, fastest = min(*up, *down), max(*up, *down)
    hops, chunk = 2 * (n - 1), size / n
    # At least: the slowest link passes all chunks, and each chunk passes all links.
    ring = max(hops * chunk / slowest + nearest, hops * (nearest + chunk / fastest))
    shares, per_byte = _shares_and_time(up, down)
    start = describe_links(cluster, ranks).start
    moving = per_byte * size
    pieces = _count_pieces(n, moving, start)
    seconds = (pieces + 1) * (moving / pieces + start)
    return Plan(shares, pieces, seconds) if seconds < _WORTH_IT * ring else Plan(None, 1, ring)


def _count_pieces(n: int, excess: float, start: float) -> int:
    """Return the number of pieces p for n workers that minimises the seconds `excess / p + p * start`."""
    most = min(_MOST_PIECES, _MOST_MESSAGES // n)
    return max(1, min(most, int(sqrt(excess / start))) if start else most)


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
