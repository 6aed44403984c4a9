"""The policy of `auto` in a rehearsal, whose processes share one machine, so that no measured time may decide."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace

from quorate.programs.auto_choice.choice import _TIMED, STAND_IN, Chooser
from quorate.programs.auto_choice.drift import Drift, Limits
from quorate.programs.auto_choice.policy import Choice
from quorate.programs.auto_choice.timings import Forecaster, Timings
from quorate.programs.auto_choice.ways import Way
from quorate.programs.local_steps.planner import Workers


@dataclass(frozen=True)
class Given:
    """What the real machines would measure.

    Args:
        timings: Those of their links.
        step_seconds: The time of one machine's step.
        fixed_share: The share of that time which a division leaves.
        forecasts: Receives the seconds of a step with each optimizer's latest strategy, by the `id` of its training.
    """

    timings: Timings
    step_seconds: float
    fixed_share: float
    forecasts: dict[int, float] = field(default_factory=dict)


_GIVEN: ContextVar[Given] = ContextVar("given")


@contextmanager
def tell_auto(given: Given) -> Iterator[None]:
    """Let the programs that start within this context measure no times."""
    told = _GIVEN.set(given)
    replaced = STAND_IN.set(_RehearsedChooser)
    try:
        yield
    finally:
        STAND_IN.reset(replaced)
        _GIVEN.reset(told)


class _RehearsedChooser(Chooser):
    """Chooses as `Chooser` does on equal machines. The drift is really measured."""

    async def check(self, before: Choice) -> Choice:
        self.node.crew = None  # which would take a process that waits for a core for a slow machine
        return await super().check(before)

    async def _begin(self, first: Choice) -> Choice:
        return await self._choose_start(first, _GIVEN.get().timings, steps=_TIMED)

    async def _time_next_gradient(self) -> float:
        await super()._time_next_gradient()  # which shows whether the script accumulates
        return self._find_step_seconds()

    def _estimate_usual_seconds(self, taken: float) -> float:
        return taken if super()._estimate_usual_seconds(taken) else 0.0

    def _find_step_seconds(self) -> float:
        return _GIVEN.get().step_seconds

    async def _measure(self, known: Timings | None, limits: Limits, way: Way) -> Timings:
        given = _GIVEN.get()
        size = self.node.worker.size
        rate = self.total / size / given.step_seconds
        return replace(given.timings, rates=(rate,) * size, alone=self.total / rate)

    async def _measure_drift(self, before: Choice) -> tuple[Drift, float, Limits]:
        drift, _, limits = await super()._measure_drift(before)
        return drift, before.way.seconds, limits

    def _describe_workers(self, timings: Timings, adaptive_rate: bool) -> Workers:
        workers = super()._describe_workers(timings, adaptive_rate)
        return workers._replace(pieces=workers.pieces._replace(fixed_share=_GIVEN.get().fixed_share))

    async def _time_exchanges(self, forecaster: Forecaster, period: int, compression: int) -> None:
        """Keep the forecasts, since a trial would time this machine's loopback."""

    async def _pick_strategy(self, timings: Timings, limits: Limits, last: Choice) -> tuple[Way, Timings]:
        # Without timings, the delays of the last rounds correct no forecast.
        way, timings = await super()._pick_strategy(timings, limits, replace(last, timings=None))
        _GIVEN.get().forecasts[id(self.training)] = way.seconds
        return way, timings
