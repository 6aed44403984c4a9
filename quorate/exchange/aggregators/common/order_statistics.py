"""Order statistics of every coordinate, by a sorting network whose lanes are whole updates.

A comparator of two lanes is one minimum and one maximum of two rows; nothing is gathered or transposed. Only those
comparators of the network are kept on which the requested ranks depend, and of these only the output that is needed.

Source: Parberry, "The pairwise sorting network", Parallel Processing Letters 2(2-3), 1992; why it suits selection:
Codish and Zazon-Ivry, "Pairwise cardinality networks", LPAR 2010.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.exchange.aggregators.common.cache_blocks import BLOCK, compute_dtype, in_blocks

LANES = 128
"""The largest number of rows for which a network is used; more are sorted by torch."""

Combine = Callable[[Sequence[Tensor], Tensor], None]
Lanes = Sequence[int]


class Step(NamedTuple):
    """One step of a sorting network: write the elementwise maximum or minimum of two buffers to buffer `to`."""

    larger: bool
    one: int
    other: int
    to: int


class Plan(NamedTuple):
    """The sorting-network steps that compute the requested order statistics of n rows.

    Args:
        steps: the steps in order; the first n buffers are the rows, which are read-only.
        ranks: the index of the buffer that finally holds each sorted position, valid for the requested ones.
        spare: the number of buffers besides the rows.
    """

    steps: tuple[Step, ...]
    ranks: tuple[int, ...]
    spare: int


def combine_order_statistics(
    updates: Tensor, rows: Lanes, single: frozenset[int], joint: frozenset[int], combine: Combine
) -> Tensor:
    """Compute order statistics of the given rows in every coordinate, and combine them by a callback.

    Args:
        updates: the updates (n, d), of any float dtype; the given rows must be finite.
        single: sorted positions, from 0, whose individual values are needed.
        joint: sorted positions whose values are needed only as a set, in any order.
        combine: a callback that gets the values (b,) at all sorted positions, of which only the requested ones are
            valid, and an output (b,) to write its result to. It must change nothing else.

    Returns:
        (d,), of the updates' dtype; the bits of a coordinate don't depend on the others.
    """
    updates = updates.detach()
    result, wide = updates.new_empty(updates.shape[1]), compute_dtype(updates)
    plan = plan_selection(len(rows), single, joint)

    def work(blocks: Sequence[slice]) -> None:
        """Run the sorting network and `combine` on the given blocks of coordinates."""
        longest = max((block.stop - block.start for block in blocks), default=0)
        spare = updates.new_empty(plan.spare + 1, longest, dtype=wide)
        for block in blocks:
            columns = updates[:, block]
            *buffers, out = spare[:, : columns.shape[1]].unbind(0)
            lanes = columns.unbind(0)
            values = [lanes[row].to(wide) for row in rows] + buffers
            for larger, one, other, to in plan.steps:
                (torch.maximum if larger else torch.minimum)(values[one], values[other], out=values[to])
            combine([values[place] for place in plan.ranks], out)
            result[block] = out

    def work_by_sorting(blocks: Sequence[slice]) -> None:
        """Sort the given blocks of coordinates with torch and apply `combine`, for more rows than a network handles."""
        for block in blocks:
            columns = updates[:, block]
            chosen = torch.stack([columns[row] for row in rows]).to(wide)
            out = torch.empty_like(chosen[0])
            combine(chosen.sort(dim=0).values.unbind(0), out)
            result[block] = out

    if len(rows) <= LANES:
        in_blocks(updates, work)
    else:
        in_blocks(updates, work_by_sorting, max(1, BLOCK // len(rows)))
    return result


def mean_of_middle(updates: Tensor, rows: Lanes, first: int, beyond: int) -> Tensor:
    """Return the coordinate-wise mean (d,) of the rows' sorted values at positions `first:beyond`."""

    def combine(values: Sequence[Tensor], out: Tensor) -> None:
        """Write the mean of the sorted values at positions `first:beyond` to `out`."""
        average(values[first:beyond], out)

    return combine_order_statistics(updates, rows, frozenset(), frozenset(range(first, beyond)), combine)


def average(values: Sequence[Tensor], out: Tensor) -> None:
    """Write the mean of values (b,) to `out`, summed in their order; finite values don't overflow."""
    share = 1 / len(values)
    torch.mul(values[0], share, out=out)
    for value in values[1:]:
        out.add_(value, alpha=share)


@lru_cache(maxsize=64)
def plan_selection(n: int, single: frozenset[int], joint: frozenset[int]) -> Plan:
    """Plan the sorting-network steps for the requested order statistics of n rows; no steps above `LANES` rows."""
    if n > LANES:
        return Plan((), tuple(range(n)), 0)
    place, free, steps, top = list(range(n)), list[int](), list[Step](), n

    def new_buffer() -> int:
        """Return the index of a free buffer, allocating a new one if none is free."""
        nonlocal top
        if free:
            return free.pop()
        top += 1
        return top - 1

    for low, high, needs_low, needs_high in prune_comparators(network(range(n)), single, joint):
        one, other = place[low], place[high]
        own = [each for each in (one, other) if each >= n]
        if needs_low:
            place[low] = new_buffer() if needs_high or not own else own.pop()
            steps.append(Step(False, one, other, place[low]))
        if needs_high:
            place[high] = own.pop() if own else new_buffer()
            steps.append(Step(True, one, other, place[high]))
        free += own
    return Plan(tuple(steps), tuple(place), top - n)


def prune_comparators(
    comparators: Sequence[tuple[int, int]], single: frozenset[int], joint: frozenset[int]
) -> list[tuple[int, int, bool, bool]]:
    """Return the comparators on which the requested ranks depend, and which of their two outputs are needed.

    A comparator has no effect if neither of its lanes is needed afterwards, or if both are needed jointly only.
    """
    kept = []
    for low, high in reversed(comparators):
        both = {low, high}
        if both & single or len(both & joint) == 1:
            needed = both & (single | joint)
            kept.append((low, high, low in needed, high in needed))
            single, joint = single | both, joint - both
    return kept[::-1]


def network(lanes: Lanes) -> list[tuple[int, int]]:
    """Build a pairwise sorting network: its comparators (lane of the minimum, lane of the maximum), depth first."""
    if len(lanes) < 2:
        return []
    lows, highs = lanes[::2], lanes[1::2]
    comparators = [*zip(lows, highs, strict=False), *network(lows), *network(highs)]
    reach = 1 << (len(lows) - 1).bit_length() >> 1
    while reach:
        comparators += zip(highs, lows[reach:], strict=False)
        reach >>= 1
    return comparators
