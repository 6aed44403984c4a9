"""Keeps a worker with `quorate.split_work` at the run's clock.

Its script skips to that time, and takes its schedulers along. So the run's rates are needed only until it is there, and
if a scheduler has decided otherwise on this worker's metric.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch.optim import Optimizer

from quorate.core.warning_kinds import Expense, WarningText
from quorate.loops.script.clock import Clock
from quorate.loops.step.shared_rates import are_near, describe_difference, queue_rates
from quorate.programs.rounds.messages import Schedule, State

_BEHIND = 8  # steps of the run, from which on a worker counts as a latecomer
_FEWEST_CONSTANT = 16  # steps after which a difference of constant rates is no delay


class ClockSchedule:
    """Takes the place of `Schedules`.

    Args:
        worker: This worker's number.
        step: The steps that the run has done.
    """

    def __init__(
        self,
        clock: Clock,
        optimizers: Sequence[Optimizer],
        worker: int,
        step: int,
        warn: Callable[[WarningText], None],
        log: Callable[[str], None],
    ) -> None:
        self._clock = clock
        self._optimizers = optimizers
        self.worker = worker
        self._warn = warn
        self._log = log
        self._first_step = step
        self._step = step
        self._queued = queue_rates(optimizers)
        self._own = tuple(self._queued)
        self._rates: Sequence[float] | None = None
        self._constant = 0  # the steps since the script's rates have changed

    def describe(self) -> Schedule:
        """Return the schedule after the script's last step; a latecomer passes the run's on."""
        clock = self._clock
        return Schedule(
            step=self._step + 1,
            made=clock.made,
            origin=self._first_step,
            rates=tuple(self._rates or self._own),
            clock=max(1, int(clock.due) if clock.is_behind else clock.time),
        )

    def begin_step(self, step: int, state: State, is_quiet: bool = False) -> Sequence[float] | None:
        """Return the run's rates for the next step; None if they are the script's. `is_quiet`: they won't be used."""
        self._step = step
        own = tuple(self._queued)  # those of the last step, for which a GPU is not waited for
        self._queued = queue_rates(self._optimizers)
        self._constant = self._constant + 1 if own == self._own else 0
        self._own = own
        self._rates = None
        common = state.schedule
        if common is None or len(common.rates) != len(own):
            return None
        is_settled = self._constant > max(_FEWEST_CONSTANT, 2 * state.pace.cycle) and self.worker not in common.sources
        if self._clock.is_behind:
            self._rates = common.rates
        elif is_settled and not are_near(own, common.rates):
            self._rates = common.rates
            if self._constant % _FEWEST_CONSTANT == 0 and not is_quiet:
                its, theirs = describe_difference(own, common.rates)
                self._log(f"this worker trains at the run's learning rate {theirs}, though its script sees {its}")
        return self._rates

    def follow(self, step: int, state: State, gain: float) -> None:
        """Tell the clock how far the run is after a number of its steps, of which each is now worth `gain`."""
        clock = self._clock
        if step < self._step:
            self._warn(
                Expense(
                    "the run has gone back to an earlier model, but a script's clock can't; start this worker again"
                )
            )
        clock.credit += gain * max(0, step - self._step - 1)  # which the others have made without this worker
        common = state.schedule
        clock.due = 0.0
        if common is not None and common.clock and (self.worker not in common.sources or clock.time < common.clock):
            clock.due = common.clock + gain * max(0, step - common.step)
            clock.credit = min(clock.credit, max(0.0, clock.due + gain - clock.time))
        clock.is_behind = clock.due - clock.time > _BEHIND * gain
