"""A script's own learning rates and schedulers: what the script does to them between steps, and how to move them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR

from quorate.core.torch_internals import list_inner_schedulers
from quorate.loops.script.schedulers import Schedulers, can_be_called, find_position
from quorate.loops.step.shared_rates import QueuedRates, queue_rates
from quorate.loops.work.repeated_calls import RepeatedCalls
from quorate.programs.rounds.messages import MOST_CALLS, Schedule

_FIRST_STEPS = 3  # in which the host waits for rates on a GPU, since they tell how a latecomer sets them


class Record(NamedTuple):
    """The script's schedule before a step.

    Args:
        step: The steps that the run had done.
        made: Those that the script had made.
        calls: For each scheduler, its calls by the script so far.
    """

    step: int
    made: int
    rates: Sequence[float]
    numbers: Mapping[str, int | float]
    calls: Sequence[int]


def _may_rise_after_end(scheduler: Any) -> bool:
    inner = list_inner_schedulers(scheduler)
    return isinstance(scheduler, CosineAnnealingLR | LambdaLR) or any(map(_may_rise_after_end, inner))


class OwnSchedule:
    """The rates of a script's optimizers, and its schedulers.

    Args:
        made: The steps of a checkpoint that the script has loaded.
    """

    def __init__(self, optimizers: Sequence[Optimizer], schedulers: Sequence[Any], made: int) -> None:
        self._optimizers = optimizers
        self._schedulers = Schedulers(schedulers)
        self.has_schedulers = bool(schedulers)
        self.can_be_called = all(map(can_be_called, schedulers))
        """Whether calls without arguments take the schedulers to any later place."""
        self.may_rise_after_end = any(map(_may_rise_after_end, schedulers))
        """Whether a rate may rise again if the run outlasts the script's own loop, as a cosine does."""
        self.has_counted = False
        """Whether a scheduler has counted the last step."""
        self.has_moved_back = False
        """Whether the script has set a scheduler to an earlier place after the last step."""
        self._list = schedulers
        self._repeated = RepeatedCalls(schedulers)
        self._repeated.begin_stride()
        self._first_made = made
        self.last = self._read(0, made, [0] * len(schedulers))
        self._previous = self.last
        self._earlier = self.last  # the record before the previous one
        self._unread: list[tuple[Record, Record]] = []  # consecutive records between which no scheduler has counted
        self.first_numbers = self.last.numbers
        self._positions = self._schedulers.get_positions()
        self._last_increments: dict[str, int] = {}
        self._step_counters: dict[str, int] = {}  # the numbers that grow equally in each step, with that increment

    @property
    def calls_per_step(self) -> list[int]:
        """For each scheduler, how often the script calls it in each step; 0 if it does so less often."""
        return [min(self._repeated.count_regular(each), MOST_CALLS) for each in self._list]

    def _read(self, step: int, made: int, calls: Sequence[int]) -> Record:
        rates = queue_rates(self._optimizers)
        if made < self._first_made + _FIRST_STEPS:
            rates = tuple(rates)
        return Record(step, made, rates, self._schedulers.read(), calls)

    @property
    def known(self) -> Record:
        """The last record whose rates can be read without waiting for a GPU's present step."""
        return self._previous if isinstance(self.last.rates, QueuedRates) else self.last

    def _note_move(self) -> None:
        """Note a change of the schedulers that is not the script's."""
        self.last = self._read(self.last.step, self.last.made, self.last.calls)
        self._positions = self._schedulers.get_positions()
        self._repeated.begin_stride()

    def _note_jump(self) -> None:
        """Note a move to the run's place, which makes the previous record useless."""
        self._note_move()
        self._previous = self.last

    def observe(self, step: int, made: int, is_first: bool) -> bool:
        """Record the schedule before a step, and call the schedulers for the steps that the worker has skipped.

        Returns:
            Whether the script has set its rates or its schedulers' place.
        """
        before = self.last
        self._earlier = self._previous
        self._previous = before
        new = [now - then for now, then in zip(self._schedulers.get_positions(), self._positions, strict=True)]
        self.last = self._read(step, made, before.calls)
        numbers = self.last.numbers.items()
        increments = {name: each - int(before.numbers.get(name, each)) for name, each in numbers if type(each) is int}
        self.has_counted = max(increments.values(), default=0) > 0
        self.has_moved_back = min(new, default=0) < 0
        is_set = self._were_rates_set() or self.has_moved_back
        self._positions = self._schedulers.get_positions()
        if not is_first:
            self.last = self.last._replace(
                calls=[old + max(0, each) for old, each in zip(before.calls, new, strict=True)]
            )
            self._step_counters = dict(increments.items() & self._last_increments.items())
            self._last_increments = increments
            self._repeated.end_stride(max(0, step - before.step - 1))
        if self._schedulers.get_positions() != self._positions:
            self._note_move()
        self._repeated.begin_stride()
        return is_set

    def _were_rates_set(self) -> bool:
        """Return whether the rates have changed without a scheduler; on a GPU, that shows one step later."""
        pairs = self._unread
        self._unread = []
        if not self.has_counted:
            queue = pairs if self.known is self.last else self._unread
            queue.append((self._previous, self.last))
        return any(tuple(before.rates) != tuple(after.rates) for before, after in pairs)

    def take_over(self, common: Schedule, then: Record) -> None:
        """Continue from the run's schedulers and rates, and repeat the calls since their step, which `then` has."""
        since = self.last.step - common.step
        numbers = dict(common.numbers)
        for name in self._schedulers.list_foreign_numbers():  # which compute their rates from these at the next call
            if name in numbers:
                numbers[name] += since * max(0, self._step_counters.get(name, 0))
        self._schedulers.write(numbers)
        self._write_rates(common.rates)
        counts = []
        for number, (before, after) in enumerate(zip(then.calls, self.last.calls, strict=True)):
            per_step = common.calls[number] if number < len(common.calls) else 0
            counts.append(per_step * since if per_step else after - before)
            self._repeated.expect(self._list[number], int(per_step))
        self._schedulers.call(counts)
        self._note_jump()

    def catch_up(self, common: Schedule) -> None:
        """Reach the place of schedulers that are called more or less often in each step than the script's."""
        since = self.last.step - common.step
        counts = []
        for number, position in enumerate(self._positions):
            theirs = common.calls[number] if number < len(common.calls) else 0
            reached = find_position(common.numbers, number) / theirs + since if theirs else 0
            counts.append(round(reached * self.calls_per_step[number]) - position)
        self._schedulers.call(counts)
        self._note_jump()

    def reach_position(self, common: Schedule) -> None:
        """Call the schedulers as often as the run's have been called, whose other numbers don't apply."""
        since = self.last.step - common.step
        for scheduler, calls in zip(self._list, common.calls, strict=False):
            self._repeated.expect(scheduler, int(calls))
        pairs = enumerate(zip(self._positions, self.calls_per_step, strict=True))
        self._schedulers.call([find_position(common.numbers, at) + since * calls - own for at, (own, calls) in pairs])
        self._note_jump()

    def _list_groups(self) -> list[dict[str, Any]]:
        return [group for each in self._optimizers for group in each.param_groups]

    def _write_rates(self, rates: Sequence[float]) -> None:
        groups = self._list_groups()
        if len(groups) != len(rates):
            return
        for group, rate in zip(groups, rates, strict=True):
            if isinstance(group.get("lr"), Tensor):
                group["lr"].fill_(rate)
            elif group.get("lr") is not None:
                group["lr"] = rate

    def hold(self) -> None:
        """Undo the script's calls of its schedulers since the run's last step, which would take them past their end."""
        if self.has_schedulers:
            self._schedulers.write(self.last.numbers)
            self._write_rates(self.last.rates)

    def is_exhausted(self) -> bool:
        """Return whether a schedule has passed its end, after which the rate would be negative, or its call fail."""
        if not self.has_schedulers:
            return False
        if self._schedulers.have_ended():
            return True
        return self._may_be_negative() and any(float(group.get("lr") or 0) < 0 for group in self._list_groups())

    def _may_be_negative(self) -> bool:
        """Return False for rates on a GPU whose course keeps them far from 0, so that they are not worth a wait."""
        known = self.known
        if known is self.last or not any(known.rates):
            return True
        steps = self.last.step - known.step
        pairs = zip(self._earlier.rates, known.rates, strict=False)
        return any(rate < 2 * steps * (before - rate) for before, rate in pairs)
