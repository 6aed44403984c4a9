"""The duration of many simultaneous transfers that share uplinks and downlinks with max-min fairness.

Workers with equal links are grouped into kinds, so the computation time depends only on the number of kinds. Python's
floats round identically on all machines, so all workers get the same result.

Source: Bertsekas and Gallager, "Data Networks", 2nd edition, section 6.5.2 (progressive filling).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

_ROUNDING = 1e-9


class Kind(NamedTuple):
    """A group of workers with equal links.

    Args:
        workers: number of workers in the group.
        up: each worker's uplink rate.
        down: each worker's downlink rate.
    """

    workers: int
    up: float
    down: float


class Transfer(NamedTuple):
    """A transfer from every worker of kind `src` to every other worker of kind `dst`; both are indices of kinds."""

    src: int
    dst: int
    number: int
    """Distinguishes several transfers between the same workers."""


def makespan(kinds: Sequence[Kind], sizes: Mapping[Transfer, float]) -> float:
    """Return the time at which the last transfer ends, if all start at once and share the links fairly."""
    left = {
        each: size for each, size in sizes.items() if size > 0 and (each.src != each.dst or kinds[each.src].workers > 1)
    }
    clock = 0.0
    while left:
        rates = _fair_rates(kinds, left)
        passed = min(size / rates[each] for each, size in left.items())
        clock += passed
        left = {
            each: rest for each, size in left.items() if (rest := size - passed * rates[each]) > _ROUNDING * sizes[each]
        }
    return clock


def _fair_rates(kinds: Sequence[Kind], transfers: Mapping[Transfer, float]) -> dict[Transfer, float]:
    """Compute each transfer's max-min fair rate, by repeatedly fixing the rates through the bottleneck link."""
    through: dict[tuple[int, bool], dict[Transfer, int]] = {}  # by the uplinks and downlinks of a kind
    for each in transfers:
        same = each.src == each.dst
        through.setdefault((each.src, True), {})[each] = kinds[each.dst].workers - same
        through.setdefault((each.dst, False), {})[each] = kinds[each.src].workers - same
    free = {(kind, is_up): kinds[kind].up if is_up else kinds[kind].down for kind, is_up in through}
    number = {link: sum(counts.values()) for link, counts in through.items()}
    rates: dict[Transfer, float] = {}
    while len(rates) < len(transfers):
        bottleneck = min((link for link in through if number[link]), key=lambda link: free[link] / number[link])
        rate = free[bottleneck] / number[bottleneck]
        for each in through[bottleneck]:
            if each not in rates:
                rates[each] = rate
                for link in ((each.src, True), (each.dst, False)):
                    free[link] = max(0.0, free[link] - rate * through[link][each])
                    number[link] -= through[link][each]
    return rates
