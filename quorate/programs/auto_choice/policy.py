"""Decides how `auto` continues after a check: the fastest strategy within the limits that protect model quality.

This is what a script's policy (`choice`) and a recipe's (`for_recipe`) have in common.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil
from statistics import fmean
from typing import Self

import torch

from quorate.core.trees import Tree, leaf
from quorate.exchange.exchange import Exchange
from quorate.programs.auto_choice.drift import Drift, Limits, needed_boost
from quorate.programs.auto_choice.gpu_rounds import GpuRounds
from quorate.programs.auto_choice.handover import HandoverNode
from quorate.programs.auto_choice.shards import follow_first_shard
from quorate.programs.auto_choice.timings import (
    Forecaster,
    Timings,
    gather_scalar,
)
from quorate.programs.auto_choice.ways import (
    CAUTION,
    COMPRESSION_ERROR,
    FINAL_LOSS,
    LOW_RANK,
    NO_REASON,
    OWN_WEIGHTS,
    PERIODS,
    Way,
)
from quorate.programs.common.load_balancing import LOAD
from quorate.programs.local_steps.gpu_costs import GpuSeconds
from quorate.programs.local_steps.planner import (
    Workers,
)
from quorate.training.division import Pieces
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

_FEWEST, _SECONDS = 32, 10.0  # the steps, and the approximate time, after which steps are compared with the forecast
_SHARE = 0.02  # the approximate share of the time for measurements while some workers wait
_LONGEST = 100.0  # the approximate seconds for which they wait at most
DIFFERS = 1.25  # ratio between the time of a step and its forecast from which on workers measure again
MARGIN = 1.07  # forecast speed-up that more machines must bring: forecasts omit stragglers and the cost of checks
_WATCHED = 4  # periods between two checks of the drift, at least


@dataclass(frozen=True)
class Choice:
    """The state of the `auto` program that is equal on all workers: its current strategy, limits and timings.

    Args:
        timings: the measured speeds of machines and links; None before the first measurement.
        speeds_due: the step after which the speeds are checked.
    """

    way: Way
    limits: Limits
    timings: Timings | None = None
    speeds_due: int = 0

    def state(self) -> Tree:
        """Return the choice as a tree of tensors, to be committed."""
        timings = {} if self.timings is None else self.timings.state()
        return {
            **self.way.state(),
            **timings,
            "limits": self.limits.state(),
            "due": torch.tensor(self.speeds_due, device="cpu"),
        }

    @classmethod
    def from_state(cls, state: Tree, done: int, size: int, mixed: bool) -> Self:
        """Restore the choice from committed state, or return the initial choice if there is none that applies.

        Args:
            done: number of steps done.
            size: number of workers, which may differ from that of the checkpoint.
            mixed: whether all workers draw from the same data, so that a short period is safe from the start.
        """
        first = Limits(period=PERIODS[1] if mixed else 1)
        if not done:
            return cls(Way(), first)
        way, timings = Way.from_state(state), Timings.from_state(state) if "timings" in state else None
        if way.streams and way.parts > 1:  # up to release 0.9, a stream could be divided
            way = replace(way, parts=1.0)
        elif timings is not None and len(timings.rates) == size:
            return cls(way, Limits.from_state(leaf(state, "limits")), timings, int(leaf(state, "due")))
        # The checkpoint is of other workers, or of a version that did not measure drift: start anew soon.
        if not way.uses_all:
            return cls(Way(), first)  # each worker has the whole state
        return cls(replace(way, until=min(way.until, (done // way.period + 1) * way.period)), first)

    def boost(self) -> float:
        """Return the factor of an adaptive optimizer's learning rate in local steps."""
        return min(self.limits.boost, _needed_boost(self.timings))


def _needed_boost(timings: Timings | None) -> float:
    """Return the learning rate factor that local steps need, given the workers' relative speeds; 1 before timing."""
    if timings is None:
        return 1.0
    rates = [timings.rates[rank] or 1.0 for rank in timings.members]
    return needed_boost([rate / sum(rates) for rate in rates])


@dataclass(frozen=True)
class Policy(ABC):
    """Runs the periodic checks of `auto`; all workers call `check` together, and get the same result.

    Args:
        exchange: the recipe's exchange.
        total: samples of a step, of all workers together.
        steps: number of steps of the run.
        gpu: the costs of rounds, if all workers have GPUs.
    """

    node: HandoverNode
    training: Training
    exchange: Exchange
    total: int
    steps: int
    optimizer: Optimizer
    gpu: GpuRounds | None = None

    @abstractmethod
    async def check(self, before: Choice) -> Choice:
        """Take the drift and speed measurements that are due after a synchronisation, and choose the next strategy."""

    @abstractmethod
    async def _measure(self, known: Timings | None, limits: Limits, way: Way) -> Timings:
        """Measure machines and links; the last steps had the strategy and the time of `way`."""

    @abstractmethod
    async def _pick_strategy(self, timings: Timings, limits: Limits, last: Choice) -> tuple[Way, Timings]:
        """Return the best strategy within the limits, noting why no faster one is allowed, and the updated timings."""

    def _steps_to_stream_check(self, way: Way, timings: Timings) -> int:
        """Return the fewest steps of a stream that are worth the time of a check."""
        return 0

    def _steps_to_routine_check(self) -> int:
        """Return the steps between two checks of an inexact strategy that has settled."""
        return self.node.done // 2

    @cached_property
    def undoes_merges(self) -> bool:
        """Whether the optimizer rules out local steps."""
        if self.training.script is not None:
            return self.training.script.undoes_merges
        return self.optimizer._tolerance.undoes_merges

    def find_boost(self, choice: Choice) -> float:
        """Return the factor of the learning rate under a choice, without that of `adaptive_rate`."""
        if self.optimizer.adaptive and not choice.way.is_synchronous and not choice.way.adaptive_rate:
            return choice.boost()
        return 1.0

    @property
    def _gpu_seconds(self) -> GpuSeconds | None:
        return None if self.gpu is None else self.gpu.seconds

    def _describe_workers(self, timings: Timings, adaptive_rate: bool) -> Workers:
        optimizer = self.optimizer
        script = self.training.script
        pieces = Pieces() if script is None else script.data.division.agreed
        processes = script.nodes.processes if script is not None and pieces.joined == 1 else ()
        return Workers(
            size=len(timings.members),
            step_seconds=timings.step_seconds(self.total, self.training.smallest_batch),
            is_adaptive=optimizer.adaptive,
            has_momentum=optimizer.has_momentum(self.training.layout),
            adaptive_rate=adaptive_rate,
            lookahead=optimizer._tolerance.lookahead if adaptive_rate or optimizer.adaptive else 0.0,
            has_clock=script is not None and script.has_clock,
            processes=fmean(processes or (1,)),
            pieces=pieces,
        )

    def _limit_period(self, period: int) -> int:
        """Return a period, or 1 if the optimizer rules out local steps."""
        return 1 if self.undoes_merges else period

    async def _measure_drift(self, before: Choice) -> tuple[Drift, float, Limits]:
        """Return the drift since the last check, the seconds of a step, and the limits that follow."""
        node = self.node
        drift = Drift()
        taken = before.way.seconds
        if before.timings is None:
            return drift, taken, before.limits
        limits = before.limits
        if before.way.is_on_time:  # the workers have one model and one machine's batches, so nothing can drift
            taken = max(await gather_scalar(node.worker, self.training, node.step_seconds()))
        elif node.watches_updates:
            settings = (before.way.drift_period, self.optimizer._memory.momentum)
            drift, taken = await node.monitor.measure_updates(node.worker, node.weight, node.step_seconds(), *settings)
            drift = self._correct_drift(drift)
            roster = node.crew and node.crew.roster
            drift, limits = limits.weigh_skew(drift, len(roster.leaders) if roster else node.size)
        elif before.way.alone < 0:
            drift, taken = await node.monitor.measure(node.worker, node.weight, node.step_seconds())
            drift = self._correct_drift(drift)
        taken = follow_first_shard(self.training, taken)
        if before.way.is_on_time:
            return drift, taken, limits
        return drift, taken, limits.adapt_to_drift(drift, before.way, node.done, self.training.any_data)

    def _correct_drift(self, drift: Drift) -> Drift:
        """Return the first shard's drift, without a systematic part if the workers' data are known to be equal.

        Updates also keep differing on equal data, as with a teacher network on each worker, or in unstable steps.
        """
        drift = follow_first_shard(self.training, drift)
        script = self.training.script
        if script is not None and script.data.has_same_data and drift.systematic is not None:
            return replace(drift, systematic=0.0)
        return drift

    async def _choose(
        self, before: Choice, drift: Drift, taken: float, limits: Limits, *, must_measure: bool = False
    ) -> Choice:
        """Measure the speeds if steps of `taken` seconds contradict the forecast, and change to the best strategy."""
        node = self.node
        done = node.done
        timings = before.timings
        way = before.way
        is_due = timings is None or done >= before.speeds_due
        as_forecast = way.uses_links and way.seconds / DIFFERS <= taken <= DIFFERS * way.seconds
        measures = must_measure or timings is None or (is_due and not as_forecast)
        began = node.worker.now()
        if timings is None or measures:
            timings = await self._measure(timings, limits, replace(way, seconds=taken))
            timings = follow_first_shard(self.training, timings)
        last = replace(before, way=replace(way, seconds=taken)) if way.is_on_time else before
        way, timings = await self._pick_strategy(timings, limits, last)
        way = follow_first_shard(self.training, way)
        timings = follow_first_shard(self.training, timings)
        if limits.compression < before.limits.compression and before.way.codec in LOW_RANK:
            way = replace(way, reason=COMPRESSION_ERROR, evidence=limits.lag)
        changes = not done or not way.is_equivalent_to(before.way)
        if changes:
            await node.change_to(way)
        elif before.timings is not None and way.alone < 0:  # what the forecast omits is no reason to measure again
            way = replace(way, seconds=taken if measures else before.way.seconds)
        if measures or changes:
            node.shared.pop(LOAD, None)
        speeds_due = before.speeds_due
        if is_due or changes:
            speeds_due = await self._schedule_speed_check(way, timings, began)
            node.reset_timer()
        choice = Choice(way, limits, timings, speeds_due)
        is_new = changes or (self.find_boost(choice) > 1 and choice.boost() > before.boost())
        until = min(speeds_due, done + self._steps_to_drift_check(way, timings, drift, is_new))
        if limits.suspected or (node.crew is not None and node.crew.awaits_verdict):
            until = min(until, done + max(_FEWEST, _WATCHED * way.drift_period))
        return replace(choice, way=replace(way, until=-(-until // way.drift_period) * way.drift_period))

    async def _schedule_speed_check(self, way: Way, timings: Timings, began: float) -> int:
        """Return the step after which the speeds are checked; the present check has begun at the time `began`."""
        node = self.node
        seconds = _SECONDS
        if not way.uses_links:
            spent = await gather_scalar(node.worker, self.training, node.worker.now() - began)
            seconds = min(max(seconds, spent[0] / _SHARE), _LONGEST)
        if not way.seconds:
            return self.steps
        steps = max(_FEWEST, ceil(seconds / way.seconds))
        if way.streams:  # a check forgets the drift, of which it needs several periods
            steps = max(steps, _WATCHED * way.drift_period, node.done // 4, self._steps_to_stream_check(way, timings))
        return node.done + steps

    def _steps_to_drift_check(self, way: Way, timings: Timings, drift: Drift, is_new: bool) -> int:
        """Return after how many steps the drift is checked: soon after a change, and then less and less often."""
        done = self.node.done
        is_low_rank = way.codec in LOW_RANK
        is_exact = way.is_exact
        if way.alone >= 0 or way.keeps_gradients or (is_exact and way.reason in (NO_REASON, FINAL_LOSS)):
            return self.steps
        fewest = _WATCHED * max(way.period, 2 if is_exact else 4)
        if way.streams:  # whose first verdict can end it
            fewest = max(_WATCHED * way.drift_period, _FEWEST, self._steps_to_stream_check(way, timings))
        if is_new or drift.is_unstable:
            return fewest
        if self.training.any_data and drift.is_calm and not is_low_rank and way.reason != CAUTION:
            return max(fewest, 8 * done)
        if is_exact:
            return max(fewest, done)
        return max(fewest, self._steps_to_routine_check())

    def _add_reason(self, way: Way, forecaster: Forecaster, limits: Limits, longest: int) -> Way:
        """Note why a faster strategy, with a period of up to `longest` steps, is not allowed."""
        cost = forecaster.options.cost
        if self.undoes_merges:
            usual = forecaster.best(longest, limits.compression)
            if not usual.is_synchronous and cost(usual) < cost(way):
                return replace(way, reason=OWN_WEIGHTS)
        faster = forecaster.best(longest, len(LOW_RANK))
        if MARGIN * cost(faster) >= cost(way):
            return way
        reason, evidence = limits.reason(faster)
        if way.alone >= 0 and reason == CAUTION:
            return way
        return replace(way, reason=reason, evidence=evidence)
