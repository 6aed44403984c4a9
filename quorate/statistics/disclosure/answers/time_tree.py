"""A fixed binary tree of periods with round ends. Sites with rules tell nothing about times but by these periods.

The tree depends on neither recipe nor data, so two periods of any two studies are nested or disjoint.

Times are located by slots. Slot 0 is the start of follow-up, slot 2i + 1 is time i of a grid, and slot 2i lies just
before that time. Edge e is the border before slot e.
"""

from __future__ import annotations

import functools
import math
from typing import NamedTuple

import numpy as np

from quorate.tasks.records import Floats, Integers

_FIRST_CUTS = (365, 180, 90, 30, 12, 5, 2, 1, 1825, 730, 1095, 3650, 7300, 36500, 60, 24, 18, 48, 36, 10, 3)
"""Times that are commonly reported in days, months or years. The earlier in this list, the fewer people a cut needs."""
_SHORTEST = 1e-3
_LONGEST = 1e9
_RESOLUTION = 1 / 24  # of a period's end; a shorter period is not divided
_OLDEST = 120  # all whole numbers up to here are cuts, since age may be the time scale
_DECIMAL_STEPS = tuple(digit * 10.0**power for power in range(9, -6, -1) for digit in (5, 1))


class TimeTree(NamedTuple):
    """The periods (m,) in the order of their depth. The shortest ones are divided into their inside and their end.

    Args:
        times: The grid of all ends, from 0.
        start: The first edge of each period.
        stop: Its last edge.
        parent: The period that it is a half of; 0 for the root.
        left: Its first half, which the second one follows; 0 if it has none.
        after: The period that must have enough people before this one is tested; 0 for most.
    """

    times: Floats
    start: Integers
    stop: Integers
    parent: Integers
    left: Integers
    after: Integers

    @property
    def slots(self) -> int:
        """The number of slots, which is also the last edge."""
        return 2 * len(self.times) + 1


def find_slots(grid: Floats, times: Floats) -> Integers:
    """Return the slot (n,) of each time on a grid that begins with 0."""
    return np.asarray(np.searchsorted(grid, times, "left") + np.searchsorted(grid, times, "right"))


@functools.cache
def build_tree() -> TimeTree:
    """Return the tree, which is part of the protocol between server and sites."""
    cuts = {}
    pending = [(0.0, math.inf)]
    for low, high in pending:
        cut = _choose_cut(low, high)
        if cut is not None:
            cuts[low, high] = cut
            pending += [(low, cut), (cut, high)]
    times = sorted([0.0, *cuts.values()])
    last = 2 * len(times) + 1
    edges = {time: 2 * index + 2 for index, time in enumerate(times)} | {0.0: 1, math.inf: last}
    middles = {(edges[low], edges[high]): edges[cut] for (low, high), cut in cuts.items()}
    middles[0, last] = 1

    periods = [(0, last, 0, 0)]
    left = []
    for index, (start, stop, _, _) in enumerate(periods):
        first = len(periods)
        if (start, stop) in middles:
            periods += [(start, middles[start, stop], index, 0), (middles[start, stop], stop, index, 0)]
        elif start == 1 and stop > 2:
            # Time 0 is a period of its own. As below, the rest is tested only if that time has enough people.
            periods += [(1, 2, index, 0), (2, stop, index, first)]
        elif stop - start > 1 and stop % 2 == 0:
            # If a period has enough people and its inside has not, somebody's time is exactly its end.
            periods += [(start, stop - 1, index, first + 1), (stop - 1, stop, index, 0)]
        else:
            first = 0
        left.append(first)
    starts, stops, parents, after = np.array(periods).T
    return TimeTree(np.array(times), starts, stops, parents, np.array(left), after)


def _choose_cut(low: float, high: float) -> float | None:
    """Return a round time near the middle of a period; None if the period is not divided."""
    for cut in _FIRST_CUTS:
        if low < cut < high:
            return float(cut)
    if high <= _SHORTEST or low >= _LONGEST:
        return None
    if high == math.inf:
        return 10.0 ** math.floor(math.log10(low) + 1.001)
    length = high - low
    if length <= high * _RESOLUTION and (length <= 1 or high > _OLDEST):
        return None
    steps = _DECIMAL_STEPS
    if high <= 365:
        steps = (30.0, *steps)
    elif high <= 36500:
        steps = (1825.0, 365.0, *steps)
    middle = (low + high) / 2
    nearest = (round(round(middle / step) * step, 6) for step in steps)
    return next(each for each in nearest if abs(each - middle) <= length / 5.9)
