"""Decides how `auto` continues after a check.

It chooses the fastest strategy within the limits that protect model quality.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import ceil, inf
from statistics import median
from typing import Self

import torch

from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.aggregators._properties import is_mean
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.programs._auto.drift import SKETCH_BYTES, Drift, Limits, longest_period, needed_boost
from quorate.programs._auto.gpu_rounds import GpuRounds
from quorate.programs._auto.handover import HandoverNode
from quorate.programs._auto.timings import (
    Forecaster,
    Timings,
    find_slow_links,
    find_slow_machines,
    forecast_streams,
    gather_scalar,
    measure_links,
    measure_speeds,
)
from quorate.programs._auto.ways import (
    CAUTION,
    COMPRESSION_ERROR,
    FINAL_LOSS,
    LOOP_STEPS,
    LOW_RANK,
    NO_REASON,
    PERIODS,
    Way,
)
from quorate.programs._load_balancing import LOAD, split_by_speed
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

_FEWEST, _SECONDS = 32, 10.0  # the steps, and the approximate time, after which steps are compared with the forecast
_SHARE = 0.02  # the approximate share of the time for measurements while some workers wait
_LONGEST = 100.0  # the approximate seconds for which they wait at most
_DIFFERS = 1.25  # ratio between the time of a step and its forecast from which on workers measure again
_MARGIN = 1.07  # forecast speed-up that more machines must bring: forecasts omit stragglers and the cost of checks
_TIMED = 3  # steps of a user's own loop that are timed at first, fewer than load balancing takes
_WATCHED = 4  # periods between two checks of the drift, at least
_LAST_SHARE = 0.15  # of the steps, at the end, in which limits are not relaxed: no time would be left to recover
_FIRST_PERIOD = 16  # the limit with which a loop begins on a slow link
_FIRST_LIMITS = Limits(period=_FIRST_PERIOD, cycle=inf)  # of a loop that begins to stream
_STREAMED_SECONDS = 120.0  # between two checks of a streaming loop, at most, until a quarter of its steps takes longer
_COSTLY_CHECK, _CHECK_SHARE = 1.0, 0.01  # the seconds from which on checks get only this share of a loop's time
_AFFORDABLE = 0.25  # seconds of an uncompressed exchange with which any loop may begin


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
        return {**self.way.state(), **timings, "limits": self.limits.state(), "due": torch.tensor(self.speeds_due)}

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
        if timings is not None and len(timings.rates) == size:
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
class Chooser:
    """Runs the periodic checks of `auto`; all workers call `check` together, and get the same result.

    Args:
        exchange: the recipe's exchange.
        total: samples of a step, of all workers together.
        steps: number of steps of the run.
        boosts: whether local steps get a larger learning rate.
        overlaps: whether `local_sgd` may continue while an average is being exchanged.
        gpu: the costs of rounds, if all workers have GPUs.
    """

    node: HandoverNode
    training: Training
    exchange: Exchange
    total: int
    steps: int
    boosts: bool
    overlaps: bool
    optimizer: Optimizer
    gpu: GpuRounds | None = None

    def find_boost(self, choice: Choice) -> float:
        """Return the factor of the learning rate under a choice, without that of `adaptive_rate`."""
        if self.boosts and not choice.way.is_synchronous and not choice.way.adaptive_rate:
            return choice.boost()
        return 1.0

    @property
    def _follows_stream(self) -> bool:
        return self.training.script is not None and self.training.script.follows_stream

    async def check(self, before: Choice) -> Choice:
        """Take the drift and speed measurements that are due after a synchronisation, and choose the next strategy."""
        node, done, timings, way = self.node, self.node.done, before.timings, before.way
        if self.training.as_loop and not done:
            return await self._begin_loop(before)
        drift, taken, limits = Drift(), way.seconds, before.limits
        is_first_of_loop = self.training.as_loop and timings is not None and not timings.alone
        gpu = self.gpu if way.streams and timings is not None and not is_first_of_loop else None
        if gpu is not None:
            await gpu.stop_timing(done)
        if is_first_of_loop and self._follows_stream:
            limits = _FIRST_LIMITS
        if timings is not None and not is_first_of_loop:
            if way.alone < 0:
                drift, taken = await node.monitor.measure(node.worker, node.weight, node.step_seconds())
            limits = limits.adapt_to_drift(drift, way, done, self.training.any_data)
            if self.training.as_loop:  # where the growth of gradients, which would show too high a rate, is unknown
                limits = replace(limits, boost=before.limits.boost)
            if not self.training.as_loop and self.steps - done < _LAST_SHARE * self.steps:
                limits = limits.at_most(before.limits)
        is_due = timings is None or done >= before.speeds_due
        as_forecast = way.uses_all and way.seconds / _DIFFERS <= taken <= _DIFFERS * way.seconds
        began, measures = node.worker.now(), timings is None or is_first_of_loop or (is_due and not as_forecast)
        if timings is None or measures:
            timings = await self._measure(timings, limits, replace(way, seconds=taken))
        if gpu is not None:
            self._learn_delay(gpu, way, timings)
        way, timings = await self._pick_strategy(timings, limits)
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
            spent = (
                0.0 if way.uses_all else (await gather_scalar(node.worker, self.training, node.worker.now() - began))[0]
            )
            seconds = min(max(_SECONDS, spent / _SHARE), _LONGEST)
            fewest = _FEWEST
            if way.streams:  # a check forgets the drift, of which it needs several periods
                fewest = max(fewest, _WATCHED * way.drift_period, self._steps_to_stream_check(way, timings, done // 4))
            speeds_due = done + max(fewest, ceil(seconds / way.seconds)) if way.seconds else self.steps
            node.reset_timer()
        choice = Choice(way, limits, timings, speeds_due)
        is_new = changes or (self.find_boost(choice) > 1 and choice.boost() > before.boost())
        until = min(speeds_due, done + self._steps_to_drift_check(choice, drift, is_new))
        return replace(choice, way=replace(way, until=-(-until // way.drift_period) * way.drift_period))

    def _learn_delay(self, gpu: GpuRounds, way: Way, timings: Timings) -> None:
        for forecast in forecast_streams(self.training, self.exchange, timings, self.optimizer, gpu.seconds):
            if forecast.way.codec == way.codec:
                gpu.learn_delay(way, forecast, timings.step_seconds(self.total, self.training.smallest_batch))

    async def _begin_loop(self, first: Choice) -> Choice:
        """Choose the strategy of a loop's first steps, which tell how long it computes.

        If the link can't carry the gradients, even a cautious start would take long. The loop then begins with local
        steps, which the first check of the drift may end. It sends nothing until it knows what the link carries in a
        step.
        """
        node, training = self.node.worker, self.training
        timings = await measure_links(node, training, Timings((0.0,) * node.size, 0.0))
        choice = replace(first, way=Way(until=_TIMED), timings=timings)
        exchanging = self.exchange.message_bytes(training.initial()) / timings.rate
        streams = forecast_streams(training, self.exchange, timings, self.optimizer)
        if exchanging <= _AFFORDABLE or not streams:
            return choice
        computing = min(await gather_scalar(node, training, await self.node.time_next_gradient()))
        if exchanging <= computing / 2:
            return choice
        way = replace(streams[0].way, period=_FIRST_PERIOD, interval=_FIRST_PERIOD, overlap=1, until=_TIMED)
        return replace(choice, way=replace(way, lookahead=0.0), limits=_FIRST_LIMITS)

    def _steps_to_stream_check(self, way: Way, timings: Timings | None, fewest: int) -> int:
        """Return at least `fewest` steps. A loop is checked rarely, since all workers wait for a check."""
        if not self.training.as_loop or not way.seconds or timings is None:
            return fewest
        seconds = SKETCH_BYTES / timings.rate
        if seconds > _COSTLY_CHECK:
            fewest = max(fewest, ceil(seconds / _CHECK_SHARE / way.seconds))
        return max(fewest, min(2 * self.node.done, ceil(_STREAMED_SECONDS / way.seconds)))

    def _steps_to_drift_check(self, choice: Choice, drift: Drift, is_new: bool) -> int:
        """Return after how many steps the drift is checked: soon after a change, and then less and less often."""
        way, done = choice.way, self.node.done
        is_low_rank = way.codec in LOW_RANK
        is_exact = way.is_exact
        if way.alone >= 0 or (is_exact and way.reason in (NO_REASON, FINAL_LOSS)):
            return self.steps
        fewest = _WATCHED * max(way.period, 2 if is_exact else 4)
        if way.streams:  # whose first verdict can end it
            fewest = max(_WATCHED * way.drift_period, _FEWEST, self._steps_to_stream_check(way, choice.timings, 0))
        if is_new or drift.is_unstable:
            return fewest
        if self.training.any_data and drift.is_calm and not is_low_rank and way.reason != CAUTION:
            return max(fewest, 8 * done)
        if is_exact:
            return max(fewest, done)
        return max(fewest, done // 2 if self.training.as_loop else min(done // 2, self.steps // 8))

    @property
    def _may_leave_out(self) -> bool:
        """Whether workers may be left out of training: all workers can read all data, and are trusted."""
        return self.training.any_data and is_mean(self.exchange.aggregator) and self.exchange.adversary is None

    def _longest_period(self, timings: Timings) -> int:
        """Return the longest synchronisation period that suits the run's length.

        The length of a user's own loop is unknown.
        """
        done = self.node.done
        if self.training.as_loop:
            return longest_period(max(2 * done, LOOP_STEPS), len(timings.members))
        return min(longest_period(self.steps, len(timings.members)), max(1, self.steps - done))

    def _forecaster(self, timings: Timings) -> Forecaster:
        """Build a `Forecaster` of each training strategy's step time from measured timings."""
        gpu = None if self.gpu is None else self.gpu.seconds
        return Forecaster(self.training, self.exchange, self.total, timings, self.overlaps, self.optimizer, gpu)

    def _best_future_cost(self, timings: Timings, limits: Limits) -> float:
        """Return the forecast cost of the best strategy that later checks may allow once limits are relaxed."""
        forecaster = self._forecaster(timings)
        return forecaster.options.cost(forecaster.best(*limits.optimistic_bounds(self._longest_period(timings))))

    async def _measure(self, known: Timings | None, limits: Limits, way: Way) -> Timings:
        """Measure machines and links, and leave out the workers without whom the others are clearly faster."""
        node, training, total = self.node.worker, self.training, self.total
        if training.as_loop:
            return await self._measure_loop(known, way)
        rates = () if known is None else known.rates
        timings = await measure_speeds(node, training, self.node.parameters, self.node.done, total, rates)
        if not self._may_leave_out:
            return await measure_links(node, training, replace(timings, alone=0.0))
        if not timings.alone:
            return await measure_links(node, training, timings)
        if timings.alone < _MARGIN * total / sum(timings.rates):
            return replace(timings, latency=timings.alone * PERIODS[-1])  # no link could help: don't measure it
        timings = await measure_links(node, training, timings)
        cost, slow = (
            self._best_future_cost(timings, limits),
            find_slow_machines(timings, total, training.smallest_batch),
        )
        links_matter = cost > _DIFFERS * timings.step_seconds(total, training.smallest_batch)
        if links_matter and node.size > 2 and node.supports_point_to_point:
            slow |= await find_slow_links(node, training, timings)
        if not slow or node.size - len(slow) < 2:
            return timings
        fewer = await measure_links(node, training, replace(timings, left_out=tuple(sorted(slow))))
        return fewer if _MARGIN * self._best_future_cost(fewer, limits) < cost else timings

    async def _measure_loop(self, known: Timings | None, way: Way) -> Timings:
        """Measure the machines and links of a user's own loop, whose last steps had the strategy and time of `way`."""
        node, training = self.node.worker, self.training
        timings = await self._measure_loop_speeds()
        computing = timings.step_seconds(self.total, training.smallest_batch)
        keeps_up = way.streams and way.seconds < _DIFFERS * computing
        if known is not None and (keeps_up or not known.alone):  # the latter were measured before the first steps
            timings = replace(timings, latency=known.latency, rate=known.rate)
        else:
            timings = await measure_links(node, training, timings)
        exchange = way.exchange(self.exchange, training.layout)
        if not way.is_synchronous or not isinstance(exchange.codec, Identity):
            return timings
        # Real exchanges can beat the measured rate: they begin in the backward pass, or use shared memory in place.
        seconds = min(await gather_scalar(node, training, self.node.exchange_seconds))
        if seconds == 0:  # a single simulated worker
            return timings
        rate = exchange.message_bytes(training.initial()) / seconds
        return replace(timings, rate=max(timings.rate, rate))

    async def _measure_loop_speeds(self) -> Timings:
        """Gather the workers' speeds, in samples per second, from the latest steps of a user's own loop."""
        node = self.node
        load, own = branch(node.shared, LOAD), branch(node.own, LOAD)
        sizes = split_by_speed(self.total, leaf(load, "rates").tolist() if load else [1.0] * node.size)
        times: list[float] = leaf(own, "seconds").tolist() if own else []
        seconds = await gather_scalar(node.worker, self.training, median(times) if times else node.step_seconds())
        rates = tuple(size / each for size, each in zip(sizes, seconds, strict=True))
        return Timings(rates, self.total / max(rates))

    async def _pick_strategy(self, timings: Timings, limits: Limits) -> tuple[Way, Timings]:
        """Return the best strategy within the limits, noting why no faster one is allowed, and the updated timings."""
        forecaster, longest, done = self._forecaster(timings), self._longest_period(timings), self.node.done
        if self.training.as_loop:  # which leaves no worker out, so its period must be as long as the link needs
            forecaster.options = replace(
                forecaster.options, longest_cycle=limits.cycle, must_stream=self._follows_stream
            )
        allowed, options = (min(longest, limits.period), limits.compression), forecaster.options
        left = LOOP_STEPS if self.training.as_loop else self.steps - done
        await forecaster.time_exchanges(self.node.worker, *allowed, done, left)
        way, timings = forecaster.best(*allowed), forecaster.timings
        cost = options.cost(way)
        if self._may_leave_out and 0 < timings.alone < _MARGIN * self._best_future_cost(timings, limits):
            way, cost = Way(alone=timings.fastest, seconds=timings.alone, gain=1.0), timings.alone
        if self.training.as_loop:
            forecaster.options = replace(options, longest_cycle=inf)
        faster = forecaster.best(longest, len(LOW_RANK))
        if _MARGIN * options.cost(faster) < cost:
            reason, evidence = limits.reason(faster)
            if way.alone < 0 or reason != CAUTION:
                way = replace(way, reason=reason, evidence=evidence)
        return way, timings
