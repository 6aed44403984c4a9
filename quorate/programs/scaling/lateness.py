"""How late a worker's changes are, and how much they then count.

A late change repeats what the others have corrected since, which makes the model oscillate. So it counts only as far as
changes are noise.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import sqrt
from typing import NamedTuple


class Effort(NamedTuple):
    """How a worker takes part.

    Args:
        speed: The share of the run's steps that it makes.
        lag: The steps by which its changes are older than those of the fastest workers.
    """

    speed: float = 1.0
    lag: float = 0.0


def find_lag(speed: float, delay: float = 0.0) -> float:
    """Return a worker's lag: the steps that it misses during one of its own, or its link's `delay` if longer."""
    return max(delay, 1 / speed - 1)


def find_efforts(speeds: Mapping[int, float], delays: Mapping[int, float]) -> dict[int, Effort]:
    """Return the efforts of all workers, given the delays of those that follow the others.

    Only workers without a lag damp an oscillation, so a lag weighs more if late workers make most of the steps.
    """
    lags = {worker: find_lag(speed, delays.get(worker, 0.0)) for worker, speed in speeds.items()}
    timely = sum(speeds[worker] for worker, lag in lags.items() if lag < 1) or 1.0
    excess = sqrt(max(1.0, sum(speeds.values()) / timely - 1))
    return {worker: Effort(speed, excess * lags[worker]) for worker, speed in speeds.items()}


def find_trust(risk: float, lag: float) -> float:
    """Return the weight of a late change, relative to that of a fresh one."""
    return 1 / (1 + (risk * lag) ** 2)
