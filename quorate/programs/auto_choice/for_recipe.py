"""The policy of `auto` for a recipe, which has a known length, can run trials, and may leave workers out."""

from __future__ import annotations

from dataclasses import replace

from quorate.exchange.aggregators.common.properties import is_mean
from quorate.programs.auto_choice.drift import Limits, longest_period
from quorate.programs.auto_choice.policy import DIFFERS, MARGIN, Choice, Policy
from quorate.programs.auto_choice.timings import (
    Forecaster,
    Timings,
    find_slow_links,
    find_slow_machines,
    measure_links,
    measure_speeds,
)
from quorate.programs.auto_choice.ways import (
    PERIODS,
    Way,
)

_LAST_SHARE = 0.15  # of the steps, at the end, in which limits are not relaxed: no time would be left to recover


class RecipeChooser(Policy):
    """Chooses the strategies of a recipe."""

    async def check(self, before: Choice) -> Choice:
        """Adapt the limits to the drift, and choose the next strategy."""
        drift, taken, limits = await self._measure_drift(before)
        if self.steps - self.node.done < _LAST_SHARE * self.steps:
            limits = limits.at_most(before.limits)
        return await self._choose(before, drift, taken, limits)

    def _steps_to_routine_check(self) -> int:
        return min(super()._steps_to_routine_check(), self.steps // 8)

    @property
    def _may_leave_out(self) -> bool:
        """Whether workers may be left out of training: all workers can read all data, and are trusted."""
        return self.training.any_data and is_mean(self.exchange.aggregator) and self.exchange.adversary is None

    def _longest_period(self, timings: Timings) -> int:
        """Return the longest synchronisation period that suits the run's length."""
        return min(longest_period(self.steps, len(timings.members)), max(1, self.steps - self.node.done))

    def _make_forecaster(self, timings: Timings) -> Forecaster:
        # A recipe's learning rate suits the samples of all workers, and so has no room to rise further.
        workers = self._describe_workers(timings, adaptive_rate=False)
        # Momentum already delays the effect of a gradient. If averages arrive late, too, training tends to oscillate.
        overlaps = not workers.has_momentum
        return Forecaster(self.training, self.exchange, workers, timings, overlaps=overlaps, gpu=self._gpu_seconds)

    def _best_future_cost(self, timings: Timings, limits: Limits) -> float:
        """Return the forecast cost of the best strategy that later checks may allow once limits are relaxed."""
        forecaster = self._make_forecaster(timings)
        period, compression = limits.optimistic_bounds(self._longest_period(timings))
        return forecaster.options.cost(forecaster.best(self._limit_period(period), compression))

    async def _measure(self, known: Timings | None, limits: Limits, way: Way) -> Timings:
        """Measure machines and links, and leave out the workers without whom the others are clearly faster."""
        node, training, total = self.node.worker, self.training, self.total
        rates = () if known is None else known.rates
        timings = await measure_speeds(node, training, self.node.parameters, self.node.done, total, rates)
        if not self._may_leave_out:
            return await measure_links(node, training, replace(timings, alone=0.0))
        if not timings.alone:
            return await measure_links(node, training, timings)
        if timings.alone < MARGIN * total / sum(timings.rates):
            return replace(timings, latency=timings.alone * PERIODS[-1])  # no link could help: don't measure it
        timings = await measure_links(node, training, timings)
        cost = self._best_future_cost(timings, limits)
        slow = find_slow_machines(timings, total, training.smallest_batch)
        links_matter = cost > DIFFERS * timings.step_seconds(total, training.smallest_batch)
        if links_matter and node.size > 2 and node.supports_point_to_point:
            slow |= await find_slow_links(node, training, timings)
        if not slow or node.size - len(slow) < 2:
            return timings
        fewer = await measure_links(node, training, replace(timings, left_out=tuple(sorted(slow))))
        return fewer if MARGIN * self._best_future_cost(fewer, limits) < cost else timings

    async def _pick_strategy(self, timings: Timings, limits: Limits, last: Choice) -> tuple[Way, Timings]:
        done = self.node.done
        forecaster = self._make_forecaster(timings)
        longest = self._longest_period(timings)
        period = self._limit_period(min(longest, limits.period))
        await forecaster.time_exchanges(self.node.worker, period, limits.compression, done, self.steps - done)
        timings = forecaster.timings
        way = forecaster.best(period, limits.compression)
        if self._may_leave_out and 0 < timings.alone < MARGIN * self._best_future_cost(timings, limits):
            way = Way(alone=timings.fastest, seconds=timings.alone, gain=1.0)
        return self._add_reason(way, forecaster, limits, longest), timings
