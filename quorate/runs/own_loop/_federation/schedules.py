"""Keeps a worker at the run's learning rates, although its script has joined late or skips steps.

Each update says where the script is in its schedule, and each result has the schedule of one worker, the source. A
worker whose schedulers were elsewhere at that step takes over their numbers and the rates, so it can become the source
later. Rates that a script sets by hand can't be taken over: they follow its own counter. The script that has come
furthest is then the source, and the other workers replace their rates within each step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from quorate.engines.own_loop._shared_rates import are_equal, are_near, describe_difference, follow_rates, read_rates
from quorate.programs._rounds.messages import MOST_CALLS, Schedule
from quorate.runs.own_loop._federation.schedulers import Schedulers, find_position

_NEAR = 0.9  # the share of the steps from which a script counts as being at the same place of a schedule
_FEW_STEPS = 16
_OBSERVED = 2  # steps after which it is known whether a scheduler is called in each
_FIRST_TOLERANCE = 0.25
_REMEMBERED = 4096  # steps, if no result tells that they are no longer needed
_REMEDY = "compute the rate from `loop.steps`, or by a scheduler that counts its own calls, given as `scheduler=`"


class _Record(NamedTuple):
    """The script's schedule before a step.

    Args:
        step: The steps that the run had done.
        made: Those that the script had made.
        calls: For each scheduler, its calls by the script so far.
    """

    step: int
    made: int
    rates: tuple[float, ...]
    numbers: Mapping[str, int | float]
    calls: Sequence[int]


def _count_loaded_steps(optimizer: Optimizer) -> int:
    """Return the steps of a checkpoint that the script has loaded, if its optimizer counts them."""
    first = next(iter(optimizer.state.values()), None)
    return int(first.get("step", 0)) if isinstance(first, dict) else 0


class Schedules:
    """The learning rates and schedulers of a script's optimizers.

    Args:
        list_schedulers: Returns the schedulers.
        worker: This worker's number.
        processes: The number of its processes.
        warn: Shows a warning once.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        list_schedulers: Callable[[], Sequence[Any]],
        worker: int,
        processes: int,
        warn: Callable[[str], None],
    ) -> None:
        self._optimizers = optimizers
        self._list_schedulers = list_schedulers
        self._worker = worker
        self._processes = processes
        self._warn = warn
        self._has_loaded = bool(optimizers[0].state)
        self.has_taken_over = False
        """Whether the schedulers have got the numbers of another worker's."""
        self.loaded_steps = _count_loaded_steps(optimizers[0])
        self.script_reads_steps = False
        """Whether the script may compute its rates from the run's step."""
        self.round_steps = 0
        """The steps by which the run's schedule may be older than this worker's."""
        self._records: deque[_Record] = deque(maxlen=_REMEMBERED)
        self._first_step = 0
        self._followed: Schedule | None = None
        self._compared: tuple[Sequence[float], Sequence[float]] | None = None  # the script's rates and the run's
        self._is_undecided = False  # whether it waits to see how often the script calls its schedulers
        self._is_by_hand = False
        self._uses_runs_step = False
        self._has_warned = False
        self._has_counted = False  # whether a scheduler has counted the last step
        self._use_schedulers(list_schedulers())

    def _use_schedulers(self, schedulers: Sequence[Any]) -> None:
        self._schedulers = Schedulers(schedulers)
        none = [0] * len(self._schedulers)
        self._last = _Record(0, self.loaded_steps, read_rates(self._optimizers), self._schedulers.read(), none)
        self._positions = self._schedulers.get_positions()
        self._last_calls: Sequence[int | None] = [None] * len(none)  # between the last two steps
        self._calls_per_step = list(none)
        self._skipped = 0  # steps for which no scheduler has been called yet

    def describe(self) -> Schedule:
        """Return the schedule before the script's last step."""
        last = self._last
        return Schedule(
            step=last.step,
            made=last.made,
            origin=self._first_step - self.loaded_steps,
            is_by_hand=self._is_by_hand,
            rates=last.rates,
            numbers=dict(last.numbers),
            processes=self._processes,
            calls=tuple(self._calls_per_step),
        )

    def begin_step(self, step: int, made: int, common: Schedule | None) -> Sequence[float] | None:
        """Return the rates for the next step of all optimizers; None if they are the script's.

        Args:
            step: The steps that the run has done.
            made: Those that this worker has made.
            common: The run's schedule.
        """
        if not made:
            self._first_step = step
            if not self._schedulers and (found := self._list_schedulers()):  # created within the `with`
                self._use_schedulers(found)
            if common is not None and common.is_by_hand and self._has_loaded and not self.loaded_steps:
                self._guess_loaded_steps(common)
        calls = self._observe_script(step, made, common)
        if made:
            self._skipped += max(0, step - self._last.step - 1)
        if any(self._calls_per_step):
            self._schedulers.call([self._skipped * each for each in self._calls_per_step])
            self._skipped = 0
        self._last = self._record(step, self.loaded_steps + made, calls)
        self._records.append(self._last)
        if common is not None and (common != self._followed or self._is_undecided):
            self._follow(common)
            self._warn_of_new_epochs(common)
        self._positions = self._schedulers.get_positions()
        return self._choose_rates()

    def _guess_loaded_steps(self, common: Schedule) -> None:
        """Take a script that has resumed near the run's rates to be as far as the run; SGD counts no steps."""
        if are_equal(read_rates(self._optimizers), common.rates, _FIRST_TOLERANCE):
            self.loaded_steps = common.made + self._first_step - common.step

    def _record(self, step: int, made: int, calls: Sequence[int]) -> _Record:
        return _Record(step, made, read_rates(self._optimizers), self._schedulers.read(), calls)

    def _observe_script(self, step: int, made: int, common: Schedule | None) -> list[int]:
        """Note what the script has done to its rates since the last step, and return all its calls of schedulers."""
        new = [now - then for now, then in zip(self._schedulers.get_positions(), self._positions, strict=True)]
        now = self._record(step, made, ())
        counters = ((each, self._last.numbers.get(name, each)) for name, each in now.numbers.items())
        self._has_counted = any(isinstance(each, int) and each > then for each, then in counters)
        is_set = (now.rates != self._last.rates and not self._has_counted) or min(new, default=0) < 0
        if is_set and self.script_reads_steps:
            self._uses_runs_step = True
            is_set = False
            if common is not None and not made and common.step == step - 1 > _FEW_STEPS:
                # A latecomer that really computes its rate from the run's step begins near the run's rate.
                is_set = not are_equal(now.rates, common.rates, _FIRST_TOLERANCE)
        self._is_by_hand |= is_set or (common is not None and common.is_by_hand)
        if not made:
            return list(self._last.calls)
        for number, (count, before) in enumerate(zip(new, self._last_calls, strict=True)):
            if count == before:  # a scheduler that is called in each epoch has no calls for a skipped step
                self._calls_per_step[number] = min(max(0, count), MOST_CALLS)
        if not any(new) and new == self._last_calls:
            self._skipped = 0
        self._last_calls = new
        return [before + max(0, count) for before, count in zip(self._last.calls, new, strict=True)]

    def _follow(self, common: Schedule) -> None:
        """Compare the run's schedule with the script's at that step."""
        is_first = self._followed is None or self._is_undecided
        self._is_undecided = False
        self._followed = common
        while len(self._records) > 1 and self._records[1].step <= common.step:
            self._records.popleft()
        then = self._records[0]
        is_same_step = then.step == common.step
        is_elsewhere = any(then.numbers.get(name, each) != each for name, each in common.numbers.items())
        is_elsewhere |= any(common.calls) and not is_same_step
        # A replacement has the number of the source that it replaces.
        is_source = self._worker in common.sources and not (is_first and self._last.step)
        self._compared = None
        if self._is_by_hand and common.step and then.made < _NEAR * common.made:
            self._compared = ((), common.rates)
        elif is_elsewhere and self._schedulers and not is_source and not self._is_by_hand:
            if common.processes == self._processes or not any(common.calls):
                self._take_over(common, then)
            else:
                self._catch_up(common, then)
        elif common.step and (is_same_step or not self._uses_runs_step):  # before step 0, the script had set no rate
            self._compared = (then.rates, common.rates)

    def _catch_up(self, common: Schedule, then: _Record) -> None:
        """Reach the place of schedulers that may be called more or less often in each step than the script's."""
        if self._last.made - self.loaded_steps < _OBSERVED:
            self._compared = ((), common.rates)
            self._is_undecided = True
        elif list(common.calls) == self._calls_per_step:
            self._take_over(common, then)
        else:
            now = self._last
            counts = []
            for number, position in enumerate(self._schedulers.get_positions()):
                theirs = common.calls[number] if number < len(common.calls) else 0
                reached = find_position(common.numbers, number) / theirs + now.step - common.step if theirs else 0
                counts.append(round(reached * self._calls_per_step[number]) - position)
            self._schedulers.call(counts)
            self._last = self._records[-1] = self._record(now.step, now.made, now.calls)

    def _take_over(self, common: Schedule, then: _Record) -> None:
        """Continue from the run's schedulers and rates, and repeat the calls since their step."""
        now = self._last
        self.has_taken_over = True
        self._schedulers.write(common.numbers)
        self._write_rates(common.rates)
        counts = []
        for number, (before, after) in enumerate(zip(then.calls, now.calls, strict=True)):
            per_step = common.calls[number] if number < len(common.calls) else 0
            counts.append(per_step * (now.step - common.step) if per_step else after - before)
            self._calls_per_step[number] = int(per_step) or self._calls_per_step[number]
        self._schedulers.call(counts)
        self._skipped = 0
        self._last = self._records[-1] = self._record(now.step, now.made, now.calls)

    def _warn_of_new_epochs(self, common: Schedule) -> None:
        """Say that a latecomer has become the source of a schedule of epochs."""
        is_source = self._worker in common.sources and common.step > self._first_step + _OBSERVED
        if is_source and self._first_step and self._schedulers and not (self._has_counted or self._is_by_hand):
            self._warn(
                f"the run's scheduler now counts the epochs of this worker, which began at step {self._first_step}, so"
                " it may be up to one epoch late; one that is called in each step would continue exactly"
            )

    def _write_rates(self, rates: Sequence[float]) -> None:
        groups = [group for each in self._optimizers for group in each.param_groups]
        if len(groups) != len(rates):
            return
        for group, rate in zip(groups, rates, strict=True):
            if isinstance(group.get("lr"), Tensor):
                group["lr"].fill_(rate)
            elif group.get("lr") is not None:
                group["lr"] = rate

    def _choose_rates(self) -> Sequence[float] | None:
        if self._compared is None or self._followed is None:
            return None
        own = self._last.rates
        rates = follow_rates(own, *self._compared)
        if self._is_by_hand and self._followed.made < _NEAR * (self._last.step - _FEW_STEPS) - self.round_steps:
            self._warn(
                "the script sets its learning rate by its own counter, but no worker's has kept up with the run, so the"
                f" rate stays at the last one that any script has reached; {_REMEDY}"
            )
        elif not self._has_warned and not are_near(own, rates) and self._last.made - self.loaded_steps > 2:
            self._has_warned = True
            its, common = describe_difference(own, rates)
            self._warn(
                f"this worker trains at the run's learning rate {common}, though its script has set and sees {its};"
                f" if that follows the script's own counter, {_REMEDY}"
            )
        return None if rates == own else rates

    def hold(self) -> None:
        """Undo the script's calls of its schedulers since the run's last step, which would take them past their end."""
        if self._schedulers:
            self._schedulers.write(self._last.numbers)
            self._write_rates(self._last.rates)

    def are_exhausted(self) -> bool:
        """Return whether a schedule has passed its end, after which the rate would be negative, or its call fail."""
        if not self._schedulers:
            return False
        rates = (float(group.get("lr") or 0) for each in self._optimizers for group in each.param_groups)
        return self._schedulers.have_ended() or min(rates) < 0
