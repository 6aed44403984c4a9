"""Chooses the rounds of a stream from measured times, in a process group and with a server."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import ceil, inf
from typing import NamedTuple

from quorate.programs.scaling.constants import FRESH_AGE, LONGEST_SKEWED_CYCLE
from quorate.programs.scaling.rounds import Rounds
from quorate.programs.scaling.rule import find_ageing, find_drift_age, find_gain, find_risk
from quorate.training.division import Pieces

LOOP_STEPS = 1000
"""The steps that a user's own loop is assumed to have left, when one-off costs are weighed against savings."""
RESERVE = 1.15
"""Times a transfer's time that is planned for, since steps and transfers vary."""
FOLLOWING_MARGIN = 1.06
"""Times the speed that followers must promise, since their last model costs time."""
_USUAL_CORRELATION, _USUAL_STEP = 0.08, 300  # of fresh changes, and of the workers, in forecasts
_RARE, _FEWEST_CYCLES = 32, 20  # the steps of a cycle, and the cycles that a run then needs
_LONGEST_COARSE_CYCLE = 4  # with a clock; the coarse codec needs three cycles for a dense change
_FRAGMENTS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128)
_CLOCK_FRAGMENTS = tuple(sorted((*_FRAGMENTS, 5, 7, 10, 14)))  # each step of age slows a clock
_INTERVALS = tuple(1 << power for power in range(16))
_JITTER = 1.3  # times its delay that a result may need, since the workers don't end their steps exactly together
# The age of the others' progress, in steps, at which n workers are worth sqrt(n); see `count_stale_steps`.
_HALF_AGE = 20.0
_HALF_AGE_ADAPTIVE = 8.0
_HALF_AGE_WITH_RATE = 12.0  # beyond `_FRESH`, with `adaptive_rate`
_FRESH = 1.5  # the age of one fragment that is merged after one step
_DRIFT = 1e-3  # further steps for each step of age, so that no cycle is longer than it needs to be
_COARSE_AGE = 1.25  # the factor by which the error of the coarse codec ages a change


class RoundLimits(NamedTuple):
    """All that differs between the plans of the transports.

    Args:
        fewest_at_fixed_rate: The fewest fragments without `adaptive_rate`. With fewer, workers may oscillate
            unnoticed at a rate that one machine bears.
        fewest_with_momentum: The fewest fragments for an optimizer with momentum, unless each step has a round.
            With fewer, most of a cycle would be delay.
        is_pipelined: Whether all fragments may be in transit at once, and not only one.
        coarse_steps: The factor of further steps that the coarse codec needs.
        steps_left: The steps against which the last average, which takes a cycle, is weighed.
        longest_cycle: The longest cycle that the workers' drift allows.
        most_load: The limit of `Link.find_load`.
    """

    most_fragments: int
    fewest_at_fixed_rate: int
    fewest_with_momentum: int
    is_pipelined: bool
    coarse_steps: float
    steps_left: float
    longest_cycle: float = inf
    most_load: float = inf

    def tighten_for_skew(self, is_adaptive: bool) -> RoundLimits:
        """Return the limits that correct a drift; Adam's steps have a limited length, so it bears later gradients."""
        return self._replace(longest_cycle=LONGEST_SKEWED_CYCLE if is_adaptive else 1, fewest_at_fixed_rate=1)


IN_GROUP = RoundLimits(
    most_fragments=128,
    fewest_at_fixed_rate=3,
    fewest_with_momentum=4,
    is_pipelined=False,
    coarse_steps=1.04,
    steps_left=LOOP_STEPS,
)
WITH_SERVER = RoundLimits(
    most_fragments=32,
    fewest_at_fixed_rate=2,
    fewest_with_momentum=1,
    is_pipelined=True,
    coarse_steps=1.0,
    steps_left=inf,
)


class Workers(NamedTuple):
    """The workers that train, and their optimizer.

    Args:
        size: Their number.
        step_seconds: The time in which they compute a step.
        is_adaptive: Whether the optimizer is like Adam.
        has_momentum: Whether it has a `momentum`, with which late averages cause oscillation.
        adaptive_rate: The setting of `streaming_sgd` that suits it; likewise `lookahead`.
        has_clock: Whether their script skips the steps that the raised rate saves.
        processes: Those of a typical one that take steps of their own.
        pieces: Those of their script's step.
        parts: The division of that step for which `step_seconds` holds; 0 for the whole step on one process.
    """

    size: int
    step_seconds: float
    is_adaptive: bool = False
    has_momentum: bool = False
    adaptive_rate: bool = False
    lookahead: float = 0.0
    has_clock: bool = False
    processes: float = 1
    pieces: Pieces = Pieces()
    parts: float = 0.0

    @property
    def whole_seconds(self) -> float:
        """The time in which one process would compute a whole step."""
        return self.step_seconds / (self.pieces.find_time_share(self.parts) if self.parts else 1.0)

    def divide(self, parts: float) -> Workers:
        """Return the workers if each computes a part of the step."""
        return self._replace(step_seconds=self.whole_seconds * self.pieces.find_time_share(parts), parts=parts)

    @property
    def all_processes(self) -> int:
        """Those of all workers that compute gradients."""
        return round(self.size * self.processes * self.pieces.joined)

    @property
    def exact_seconds(self) -> float:
        """The time in which they compute one machine's batch together."""
        share = ceil(self.pieces.total / self.all_processes) / self.pieces.total
        return self.whole_seconds * (self.pieces.fixed_share + (1 - self.pieces.fixed_share) * share)


class Link(NamedTuple):
    """The seconds that a transport takes with one codec.

    Args:
        latency: The time of a round that carries nothing.
        transfer: The further time of all fragments, from the sending to the result.
        coding: A worker's time for all fragments, in which it does not train.
        per_round: A worker's time for each round, whatever its size.
        bottleneck: The longest stage of `transfer`, if the stages of several rounds overlap.
        waiting: The time for which a typical change waits for the last one of its round.
        size: The size of the messages, relative to the usual codec's.
        is_coarse: Whether the codec is `sparse_sign`.
        block: The `transfer` of a round in which each worker averages one block of the codec. Shards consist of whole
            blocks, so with many workers, a shorter fragment takes as long.
        serial: The share of a round's delay that can't overlap with that of the next round.
    """

    latency: float
    transfer: float
    coding: float
    per_round: float
    bottleneck: float = 0.0
    waiting: float = 0.0
    size: float = 1.0
    is_coarse: bool = False
    block: float = 0.0
    serial: float = 0.0

    def find_delay(self, fragments: int) -> float:
        """Return the seconds from the last change of a round to its result."""
        transfer = self.transfer / fragments
        if self.block:
            transfer = ceil(transfer / self.block) * self.block
        return self.latency + transfer

    def find_load(self, cycle: int) -> float:
        """Return the share of the model's changes that is sent in a step."""
        return self.size / cycle


class Forecast(NamedTuple):
    """Rounds on a link, with the seconds of a step, and those for the progress of one synchronous step (`cost`)."""

    rounds: Rounds
    link: Link
    seconds: float
    cost: float


def plan_rounds(links: Sequence[Link], workers: Workers, limits: RoundLimits) -> Forecast | None:
    """Return the rounds and the codec that make the fastest progress; None if the limits allow none."""
    forecasts = []
    for link in links:
        for fragments, interval in _list_candidates(link, workers, limits):
            forecasts.append(forecast_rounds(fragments, interval, link, workers, limits))
    return min(forecasts, key=lambda each: (each.cost, each.rounds.interval), default=None)


def _list_candidates(link: Link, workers: Workers, limits: RoundLimits) -> Iterator[tuple[int, int]]:
    """Yield the numbers of fragments and the intervals that the limits allow."""
    fewest = 1 if workers.adaptive_rate else limits.fewest_at_fixed_rate
    if workers.has_clock and workers.size * workers.processes > 2:  # one fragment raises the rate too far for some
        fewest = max(fewest, 2)
    for fragments in _CLOCK_FRAGMENTS if workers.has_clock else _FRAGMENTS:
        if not fewest <= fragments <= limits.most_fragments:
            continue
        intervals = _INTERVALS
        if not limits.is_pipelined:  # nobody waits for a round, unless the cycle is limited
            needed = max(1, ceil(RESERVE * link.find_delay(fragments) / workers.step_seconds))
            allowed = max(1, limits.longest_cycle / fragments)
            intervals = (int(min(needed, allowed)),)
        for interval in intervals:
            if workers.has_momentum and interval > 1 and fragments < limits.fewest_with_momentum:
                continue
            cycle = fragments * interval
            if workers.has_clock and link.is_coarse and cycle > _LONGEST_COARSE_CYCLE:
                continue
            if cycle <= limits.longest_cycle and link.find_load(cycle) <= limits.most_load:
                yield fragments, interval


def forecast_rounds(fragments: int, interval: int, link: Link, workers: Workers, limits: RoundLimits) -> Forecast:
    """Forecast the overlap, the time of a step and the cost of the given rounds."""
    cycle = fragments * interval
    delay = link.find_delay(fragments)
    due = interval  # the steps after which a worker can't go on without a round's result
    overlap = interval
    if limits.is_pipelined:
        due = cycle
        overlap = min(cycle, max(1, ceil(_JITTER * delay / workers.step_seconds)))
    rounds = Rounds(fragments, interval, overlap, workers.lookahead, adaptive_rate=workers.adaptive_rate)
    busy = workers.step_seconds + (link.per_round + link.coding / fragments) / interval
    seconds = max(busy, RESERVE * link.bottleneck / cycle, RESERVE * (delay + link.waiting) / due)
    seconds = max(seconds, RESERVE * link.serial * delay / interval)
    cost = seconds * count_streamed_steps(rounds, link.is_coarse, workers, limits)
    return Forecast(rounds, link, seconds, cost)


def count_stale_steps(age: float, workers: Workers) -> float:
    """Return the forecast local steps that make the progress of one synchronous step.

    It grows from 1 to the number of workers with the `age`, in steps, of what a worker knows of the others. The curve
    is fitted to small transformers, convolutional networks and MLPs on two and eight workers.
    """
    half_age = _HALF_AGE_ADAPTIVE if workers.is_adaptive else _HALF_AGE
    return float(workers.size ** (age / (age + half_age)))


def forecast_risk(age: float = FRESH_AGE, is_coarse: bool = False) -> float:
    """Return the usual risk of a step with a clock."""
    if is_coarse:
        age *= _COARSE_AGE
    correlation = _USUAL_CORRELATION * find_ageing(age)
    return find_risk(correlation, age, _USUAL_STEP)


def forecast_boost(workers: float, age: float, is_coarse: bool = False) -> float:
    """Return the steps of one machine that a step with a clock is usually worth."""
    return find_gain(forecast_risk(age, is_coarse), workers)


def forecast_gain(workers: Workers, age: float, is_coarse: bool = False) -> float:
    """Return that of a step which may have several micro-batches, each of which has the usual correlation."""
    age = find_drift_age(age * _COARSE_AGE if is_coarse else age, workers.processes)
    batches = workers.pieces.micro_batches
    fresh = batches * _USUAL_CORRELATION / (1 + (batches - 1) * _USUAL_CORRELATION)
    risk = find_risk(fresh * find_ageing(age), age, _USUAL_STEP)
    return find_gain(risk, workers.size * workers.processes)


def count_exact_steps(workers: Workers) -> float:
    """Return the steps of one machine that stand for one synchronous step, by which the costs of streams are given."""
    is_measured = workers.adaptive_rate and workers.has_clock
    return forecast_boost(workers.size * workers.processes, FRESH_AGE) if is_measured else 1.0


def count_streamed_steps(rounds: Rounds, is_coarse: bool, workers: Workers, limits: RoundLimits) -> float:
    """Return the forecast streamed steps that make the progress of one synchronous step at the same learning rate."""
    age = rounds.age
    overhead = 1 + rounds.cycle / limits.steps_left
    if is_coarse:
        age *= _COARSE_AGE
        overhead *= limits.coarse_steps
    steps = count_stale_steps(age, workers)
    if rounds.adaptive_rate and workers.has_clock:
        steps = count_exact_steps(workers) / forecast_gain(workers, age)
    elif rounds.adaptive_rate:
        stale = max(0.0, age - _FRESH)
        steps = workers.size ** (stale / (stale + _HALF_AGE_WITH_RATE))
    return steps * (1 + _DRIFT * age) * overhead


def describe_rare_averages(cycle: int) -> str:
    """Return what a script with a clock should know of a long cycle; "" for a short one."""
    if cycle <= _RARE:
        return ""
    return (
        f"the link allows an average only every {cycle} steps, so a run of less than {_FEWEST_CYCLES * cycle} steps"
        " gains little, and may end with a worse model than on one machine; longer steps, as with accumulation, help"
    )
