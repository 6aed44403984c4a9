"""Workers measure their links by messages, on any engine, and divide an all-reduce by the result.

They take turns. In its turn, a worker swaps equally many bytes with each other one, and times that by its own clock.
So it finds the rate of its slower direction while both are busy, as they are in an all-reduce. A worker that is more
than n - 1 times as fast as the slowest finds only that rate, which is enough to sum all entries in the least time.
The last connection ends a swap, so on TCP, which divides a link unevenly, a fast link among slow ones shows too little.

Source: Diskin et al., "Distributed Deep Learning in Open Collaborations", NeurIPS 2021, section 3.2.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from statistics import median
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from quorate.core.messages import Message, size_in_bytes
from quorate.core.node import Node
from quorate.exchange.collectives.common import streamed
from quorate.exchange.collectives.common.link_shares import Links, least_time, plan_shares

_FIRST, _LARGEST = 32 << 10, 16 << 20  # bytes that a worker sends in a swap, to all others together
_GROWTH = 16.0  # of a swap, at most, over the one before
_ENOUGH = 0.12  # seconds that the bytes of a swap must take
_ROUND_TRIPS = 3  # swaps without bytes that they must also last, so that TCP has found the link's rate
_SHORT = 0.25  # seconds of a swap below which it is repeated, since one delay would distort it
_MARGIN = 1.3  # by which a swap aims at more than enough
_ALIKE = 1.2  # ratio of rates up to which their difference is taken for noise
_CONFIRMATIONS = 3  # further turns, at most, of workers that seem to be the slowest
_HASTE = 1.1  # times as fast as measured that workers send, since a measurement errs on the slow side
_INSTANT = 1e-9  # seconds, in place of none on a link without a limit


class MeasuredLink(NamedTuple):
    """A worker's link, and its part in the all-reduces.

    Args:
        rank: The worker's rank in the run.
        rate: The bytes per second of the link's slower direction.
        share: The fraction of the entries that the worker sums.
    """

    rank: int
    rate: float
    share: float
    is_closed: bool
    only_sums: bool


_LINKS: WeakKeyDictionary[Node, Links] = WeakKeyDictionary()


async def sum_by_measured_links(
    node: Node,
    tensor: Tensor,
    scale: float,
    ranks: Sequence[int],
    closed: Collection[int],
    senders: int | None,
    on_links: Callable[[list[MeasuredLink]], None] | None,
) -> Tensor:
    """All-reduce tensors (d,), after measuring the links if this is the node's first sum; see `load_balanced`.

    Args:
        ranks: The ranks in the run of the node's workers.
        closed: The workers that accept no connections, by their ranks on the node.
    """
    is_first = node not in _LINKS
    if is_first:
        _LINKS[node] = await measure_links(node, closed)
    rates, start = _LINKS[node]
    # Never a ring, which adds in another order: the sum would then depend on the measurement.
    levels = level_rates(rates)
    size = size_in_bytes((tensor,))
    shares, pieces, _ = plan_shares(Links(levels, start), size, closed, senders)
    assert shares is not None
    without_share = {rank for rank, share in enumerate(shares) if not share}
    seconds = size * least_time(levels, levels, without_share, senders)[0] / _HASTE
    if is_first and node.rank == 0 and on_links is not None:
        last_sender = (senders or node.size) - 1
        places = enumerate(ranks)
        on_links([MeasuredLink(rank, rates[at], shares[at], at in closed, at > last_sender) for at, rank in places])
    return await streamed.load_balanced(
        node, tensor, scale, shares=shares, pieces=pieces, senders=senders, seconds=seconds
    )


async def measure_links(node: Node, closed: Collection[int] = ()) -> Links:
    """Measure all workers' links; all call this, and get the same result. Two closed workers swap nothing."""
    rates, round_trips = await _take_turns(node, range(node.size), closed)
    confirmed = set[int]()
    # The slowest link sets the pace of all workers, so a short disturbance must not decide which one that is.
    for _ in range(_CONFIRMATIONS):
        slowest = rates.index(min(rates))
        if slowest in confirmed:
            break
        confirmed.add(slowest)
        again, _ = await _take_turns(node, [slowest], closed)
        rates[slowest] = max(rates[slowest], again[slowest])
    return Links(tuple(rates), median(round_trips))


async def _take_turns(node: Node, ranks: Sequence[int], closed: Collection[int]) -> tuple[list[float], list[float]]:
    """Let some workers measure, and return all workers' rates and round trips; those of the others are 0."""
    partners = [rank for rank in range(node.size) if rank != node.rank and not {rank, node.rank} <= set(closed)]
    own = (0.0, 0.0)
    for rank in ranks:
        if rank == node.rank:
            own = await _measure_own_link(node, partners)
        elif rank in partners:
            await _answer_swaps(node, rank)
    gathered = await node.all_gather((torch.tensor(own, dtype=torch.float64, device="cpu"),))
    rates, round_trips = torch.stack([each for (each,) in gathered]).T.tolist()
    return rates, round_trips


def level_rates(rates: Sequence[float]) -> tuple[float, ...]:
    """Replace rates that are nearly equal by their median, since a share that is too large delays all workers."""
    left = sorted(rates)
    levels = dict[float, float]()
    while left:
        lowest = left[0]
        alike = [each for each in left if each <= _ALIKE * lowest]
        levels |= dict.fromkeys(alike, median(alike))
        left = left[len(alike) :]
    return tuple(levels[each] for each in rates)


async def _measure_own_link(node: Node, partners: Sequence[int]) -> tuple[float, float]:
    """Return this worker's bytes per second, and the seconds of a swap without bytes."""
    # Disturbances only add time, so the faster of two swaps counts. The first may wait for an earlier turn to end.
    round_trip = min([await _time_swap(node, partners, 1) for _ in range(2)])
    enough = max(_ENOUGH, _ROUND_TRIPS * round_trip)
    total = _FIRST
    while True:
        count = max(1, total // len(partners))
        seconds = await _time_swap(node, partners, count)
        if enough + round_trip <= seconds < _SHORT:
            seconds = min(seconds, await _time_swap(node, partners, count))
        moving = max(seconds - round_trip, seconds / 10, _INSTANT)
        if moving >= enough or total >= _LARGEST:
            break
        total = min(_LARGEST, int(total * min(_GROWTH, _MARGIN * enough / moving)))
    for sending in [node.send(rank, _pack_count(0)) for rank in partners]:
        await sending
    return count * len(partners) / moving, round_trip


async def _time_swap(node: Node, partners: Sequence[int], count: int) -> float:
    """Return the seconds until each partner has received `count` bytes, and as many have arrived from it."""
    payload = _make_payload(count)
    began = node.now()
    receives = [node.recv(rank, like) for rank in partners for like in (payload, _pack_count(0))]
    sends = [node.send(rank, message) for message in (_pack_count(count), payload) for rank in partners]
    for receiving in receives:
        await receiving
    for sending in sends:
        await sending
    return node.now() - began


async def _answer_swaps(node: Node, rank: int) -> None:
    """Take part in another worker's swaps, until it announces one of no bytes."""
    while True:
        _, (announced,) = await node.recv(rank, _pack_count(0))
        count = min(int(announced), _LARGEST)
        if not count:
            return
        payload = _make_payload(count)
        receiving = node.recv(rank, payload)
        sending = node.send(rank, payload)
        await receiving
        await node.send(rank, _pack_count(count))
        await sending


def _pack_count(count: int) -> Message:
    return (torch.tensor([count], device="cpu"),)


def _make_payload(count: int) -> Message:
    return (torch.zeros(count, dtype=torch.uint8, device="cpu"),)
