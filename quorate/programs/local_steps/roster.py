"""Chooses which workers of a run with a clock lead, and which follow.

The leaders make each step, and wait for each other's rounds. A follower is slower, or has a thinner link. Nobody waits
for it: it gets the model less often, and its changes count when they arrive.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil
from statistics import median_low
from typing import NamedTuple

from quorate.programs.local_steps.planner import (
    FOLLOWING_MARGIN,
    RESERVE,
    Forecast,
    Link,
    RoundLimits,
    Workers,
    forecast_risk,
    plan_rounds,
)
from quorate.programs.scaling.lateness import Effort, find_efforts, find_trust
from quorate.programs.scaling.rule import find_gain

_NEAR = 1.15  # the ratio of times up to which machines count as equal
_JITTER = 0.01  # seconds by which the steps of equal machines may seem to differ
_LEAST_DELAY = 4.5  # steps from a leader's average to the round that has a follower's answer
_LEAST_ROOM = 0.1  # the share of a leader's link that its followers may always use


class Machine(NamedTuple):
    """A worker's measured speeds.

    Args:
        slowdown: The time of a transfer on its link, relative to that of the planner's `Link`.
    """

    step_seconds: float
    slowdown: float = 1.0


class Roster(NamedTuple):
    """The roles of the workers, by their numbers.

    Args:
        spacing: The rounds in which a follower gets one fragment, and sends one.
        speed: The forecast steps of one machine in a second.
    """

    leaders: tuple[int, ...]
    followers: Mapping[int, Effort]
    spacing: int
    forecast: Forecast
    speed: float

    def list_efforts(self) -> tuple[Effort, ...]:
        """Return the effort of each worker."""
        return tuple(self.followers.get(each, Effort()) for each in range(len(self.leaders) + len(self.followers)))


def differ_clearly(first: float, second: float, ratio: float = _NEAR) -> bool:
    """Return whether two measured times are further apart than a ratio, and than a busy processor explains."""
    return max(first, second) > ratio * min(first, second) + _JITTER


def plan_roster(
    machines: Sequence[Machine], links: Sequence[Link], workers: Workers, limits: RoundLimits
) -> Roster | None:
    """Return the fastest roster in a process group; `links` have the times of a round between all workers."""
    rosters = []
    for seconds in _list_limits([each.step_seconds for each in machines]):
        for slowdown in _list_limits([each.slowdown for each in machines]):
            fits = [each.step_seconds <= seconds and each.slowdown <= slowdown for each in machines]
            leaders = tuple(number for number, each in enumerate(fits) if each)
            if leaders:
                rosters.append(_forecast_roster(leaders, machines, links, workers, limits))
    return max(
        filter(None, rosters), key=lambda each: each.speed / (FOLLOWING_MARGIN if each.followers else 1), default=None
    )


def _list_limits(times: Sequence[float]) -> list[float]:
    """Return the largest time of each group of nearly equal ones."""
    groups: list[list[float]] = []
    for each in sorted(times):
        if not groups or differ_clearly(each, groups[-1][0]):
            groups.append([])
        groups[-1].append(each)
    return [each[-1] for each in groups]


def _count_messages(size: int) -> float:
    """Return how many times its change each of some workers sends in a round."""
    return 2 * (size - 1) / size


def _forecast_roster(
    leaders: tuple[int, ...], machines: Sequence[Machine], links: Sequence[Link], workers: Workers, limits: RoundLimits
) -> Roster | None:
    size = len(leaders)
    step_seconds = max(machines[each].step_seconds for each in leaders)
    slowdown = max(machines[each].slowdown for each in leaders)
    factor = slowdown * _count_messages(size) / _count_messages(len(machines))
    peers = (size - 1) / (len(machines) - 1)
    own_links = [
        each._replace(
            latency=each.latency * bool(peers), transfer=each.transfer * factor, block=each.block * slowdown * peers
        )
        for each in links
    ]
    forecast = plan_rounds(
        own_links, workers._replace(size=min(size + 1, len(machines)), step_seconds=step_seconds), limits
    )
    if forecast is None:
        return None
    others = {number: each for number, each in enumerate(machines) if number not in leaders}
    spacing = 1
    cycle = forecast.rounds.cycle
    if others:
        fragments = forecast.rounds.fragments
        cycle_seconds = cycle * forecast.seconds
        load = links[own_links.index(forecast.link)].transfer / _count_messages(len(machines)) / cycle_seconds
        room = max(_LEAST_ROOM, 1 / RESERVE - fragments * forecast.link.find_delay(fragments) / cycle_seconds)
        spacing = max(
            ceil(RESERVE * load * max(each.slowdown for each in others.values())),
            ceil(load * slowdown * ceil(len(others) / size) / room),
            round(median_low(each.step_seconds for each in others.values()) / cycle_seconds),
            1,
        )
    speeds = {number: min(1.0, step_seconds / each.step_seconds) for number, each in enumerate(machines)}
    efforts = find_efforts(speeds, dict.fromkeys(others, max(spacing * cycle, _LEAST_DELAY)))
    risk = forecast_risk(forecast.rounds.age, forecast.link.is_coarse)
    gain = find_gain(risk, sum(each.speed * find_trust(risk, each.lag) for each in efforts.values()))
    return Roster(leaders, {each: efforts[each] for each in others}, spacing, forecast, gain / forecast.seconds)
