"""Keeps a worker at the run's learning rates, although its script has joined late or skips steps.

Each update says where the script is in its schedule, and each result has the schedule of one worker, the source. A
worker whose schedulers were elsewhere at that step takes over their numbers and the rates, so it can become the source
later. Rates that a script sets by hand can't be taken over: they follow its own counter. The script that has come
furthest is then the source, and the other workers replace their rates within each step. A script that reads the run's
step is taken to compute its rates from that, until they contradict the run's.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Any

from torch.optim import Optimizer

from quorate.core.log import print_event
from quorate.core.warning_kinds import Expense, WarningText
from quorate.loops.federation.worker.own_schedule import OwnSchedule, Record
from quorate.loops.findings import Findings
from quorate.loops.script.wrappers import _count_optimizer_steps
from quorate.loops.step.shared_rates import are_equal, are_near, describe_difference, follow_rates, read_rates
from quorate.programs.rounds.messages import Schedule

_NEAR = 0.9  # the share of the steps from which a script counts as being at the same place of a schedule
_FEW_STEPS = 16
_OBSERVED = 2  # steps after which it is known whether a scheduler is called in each
_FIRST_TOLERANCE = 0.25
_TOLERANCE = 0.01
_CONTRADICTIONS = 2  # in a row; a single one may lie at a peak of the schedule
_REMEMBERED = 4096  # steps, if no result tells that they are no longer needed
_REMEDY = "compute the rate from `loop.steps`, or by a scheduler that counts its own calls, given as `scheduler=`"


def _differ(own: Mapping[str, float], common: Mapping[str, float]) -> bool:
    return any(own.get(name, each) != each for name, each in common.items())


class Schedules:
    """The learning rates and schedulers of a script's optimizers.

    Args:
        list_schedulers: Returns the schedulers.
        worker: This worker's number.
        processes: The number of its processes.
        findings: Those that the script has accepted.
        warn: Shows a warning once.
        log: Shows a line.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        list_schedulers: Callable[[], Sequence[Any]],
        worker: int,
        processes: int,
        findings: Findings,
        warn: Callable[[WarningText], None],
        log: Callable[[str], None] = print_event,
    ) -> None:
        self._optimizers = optimizers
        self._list_schedulers = list_schedulers
        self.worker = worker
        self._processes = processes
        self._findings = findings
        self._warn = warn
        self._log = log
        self._has_loaded = bool(optimizers[0].state)
        self.has_taken_over = False
        """Whether the schedulers have got the numbers of another worker's."""
        self.loaded_steps = _count_optimizer_steps(optimizers[0])
        self.script_reads_steps = False
        """Whether the script may compute its rates from the run's step."""
        self.round_steps = 0
        """The steps by which the run's schedule may be older than this worker's."""
        self._records: deque[Record] = deque(maxlen=_REMEMBERED)
        self._first_step = 0
        self._followed: Schedule | None = None
        self._compared: tuple[Sequence[float], Sequence[float]] | None = None  # the script's rates and the run's
        self._is_undecided = False  # whether it waits to see what the script does after a step
        self._has_gone_back = False  # to an earlier model, whose schedule the script has not got yet
        self._is_by_hand = False
        self._uses_runs_step = False
        self._contradictions = 0
        self._doubted: Schedule | None = None  # the run's schedule, if the script's first rates were far from it
        self._has_told_rate = False
        self.own = OwnSchedule(optimizers, list_schedulers(), self.loaded_steps)

    def describe(self) -> Schedule:
        """Return the schedule before the script's last step; with rates on a GPU, one step earlier."""
        if self._doubted is not None:  # this worker may be the only one, and must not replace the run's rates yet
            return self._doubted
        last = self.own.known
        return Schedule(
            step=last.step,
            made=last.made,
            origin=self._first_step - self.loaded_steps,
            is_by_hand=self._is_by_hand,
            is_computed=self._uses_runs_step,
            rates=tuple(last.rates),
            numbers=dict(last.numbers),
            processes=self._processes,
            calls=tuple(self.own.calls_per_step),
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
            if not self.own.has_schedulers and (found := self._list_schedulers()):  # created within the `with`
                self.own = OwnSchedule(self._optimizers, found, self.loaded_steps)
            if common is not None and common.is_by_hand and self._has_loaded and not self.loaded_steps:
                self._guess_loaded_steps(common)
        if made and step <= self.own.last.step:
            self._has_gone_back = True
            self._records.clear()
            self._followed = None
        is_set = self.own.observe(step, self.loaded_steps + made, is_first=not made)
        if is_set and self.script_reads_steps:
            self._uses_runs_step = True
            is_set = self.own.has_moved_back and not self._has_gone_back  # as the run's step never does
        is_set |= self._begins_elsewhere(made, common)
        self._is_undecided |= is_set and not self._is_by_hand  # it must compare again
        self._is_by_hand |= is_set or (common is not None and common.is_by_hand)
        self._records.append(self.own.last)
        # The source may be some steps ahead, and a scheduler can't be called backwards. So a worker waits for that step
        # before it compares. A latecomer has no better rates than the source's until then, and compares again.
        is_early = common is not None and common.step > step
        is_new = common != self._followed and not (is_early and self._followed is not None)
        if common is not None and (is_new or self._is_undecided):
            self._follow(common)
            self._is_undecided |= is_early
            self._records[-1] = self.own.last
            self._warn_of_new_epochs(common)
        return self._choose_rates()

    def _guess_loaded_steps(self, common: Schedule) -> None:
        """Take a script that has resumed near the run's rates to be as far as the run; SGD counts no steps."""
        if are_equal(read_rates(self._optimizers), common.rates, _FIRST_TOLERANCE):
            self.loaded_steps = common.made + self._first_step - common.step

    def _begins_elsewhere(self, made: int, common: Schedule | None) -> bool:
        """Return whether a latecomer's first rates are far from the run's, so that they are not computed from its step.

        The second step decides, since a script may set them only after each step.
        """
        known, self._doubted = self._doubted if made else common, None
        own = self.own.last
        if known is None or not known.is_computed or known.is_outdated:
            return False
        if not _FEW_STEPS < known.step >= own.step - 1 - 2 * made:
            return False
        if are_equal(own.rates, known.rates, _FIRST_TOLERANCE):
            return False
        if not made:
            self._doubted = known
        return bool(made)

    def _contradicts(self, common: Schedule) -> bool:
        """Return whether the run's rates lie outside those that the script has computed for the steps around them."""
        around = list(islice(self._records, 1 if self._records[0].step == common.step else 2))
        if not self._first_step < around[0].step <= common.step <= around[-1].step:
            return False
        own = zip(*(each.rates for each in around), strict=True)
        pairs = zip(common.rates, own, strict=False)
        return any(not (1 - _TOLERANCE) * min(near) <= rate <= (1 + _TOLERANCE) * max(near) for rate, near in pairs)

    def _follow(self, common: Schedule) -> None:
        """Compare the run's schedule with the script's at that step."""
        is_first = self._followed is None or self._is_undecided
        self._is_undecided = False
        self._followed = common
        while len(self._records) > 1 and self._records[1].step <= common.step:
            self._records.popleft()
        then = self._records[0]
        is_same_step = then.step == common.step
        is_elsewhere = _differ(then.numbers, common.numbers)
        has_gone_back, self._has_gone_back = self._has_gone_back, False
        if not common.step and not has_gone_back:
            # The source has described its start, and a script may call its scheduler before a step.
            is_elsewhere &= _differ(self.own.first_numbers, common.numbers)
        is_elsewhere |= any(common.calls) and not is_same_step
        # A replacement has the number of the source that it replaces.
        is_source = self.worker in common.sources and not (is_first and self.own.last.step) and not has_gone_back
        self._compared = None
        if self._uses_runs_step and not self._is_by_hand:
            self._contradictions = self._contradictions + 1 if self._contradicts(common) else 0
            self._is_by_hand = self._contradictions >= _CONTRADICTIONS
        if self._is_by_hand and common.step and then.made < _NEAR * common.made:
            self._compared = ((), common.rates)
        elif is_elsewhere and self.own.has_schedulers and not is_source and not self._is_by_hand:
            self._move_schedulers(common, then, has_gone_back)
        elif (self._contradictions or self._doubted) and not self._is_by_hand:
            self._compared = ((), common.rates)
            self._is_undecided = self._doubted is not None
        elif common.step and (self._is_by_hand or not self._uses_runs_step):  # before step 0, no rate was set
            self._compared = (then.rates, common.rates)

    def _move_schedulers(self, common: Schedule, then: Record, has_gone_back: bool) -> None:
        """Reach the run's place. In a worker of another size, Accelerate calls a scheduler more or less often."""
        may_differ = common.processes != self._processes and any(common.calls)
        if may_differ and self.own.last.made - self.loaded_steps < _OBSERVED:
            self._compared = ((), common.rates)
            self._is_undecided = True
        elif common.is_outdated and not (may_differ or has_gone_back) and self.own.can_be_called:
            self.has_taken_over = True
            self.own.reach_position(common)
        elif may_differ and list(common.calls) != self.own.calls_per_step:
            self.own.catch_up(common)
        else:
            self.has_taken_over = True
            self.own.take_over(common, then)

    def _warn_of_new_epochs(self, common: Schedule) -> None:
        """Say that a latecomer has become the source of a schedule of epochs."""
        is_source = self.worker in common.sources and common.step > self._first_step + _OBSERVED
        counts_epochs = self.own.has_schedulers and not (self.own.has_counted or self._is_by_hand)
        if is_source and self._first_step and counts_epochs:
            self._warn(
                Expense(
                    f"the run's scheduler now counts the epochs of this worker, which began at step {self._first_step},"
                    " so the steps of one unfinished epoch may not count for it; one that is called in each step would"
                    " continue exactly"
                )
            )

    def _choose_rates(self) -> Sequence[float] | None:
        if self._compared is None or self._followed is None:
            return None
        own = self.own.last.rates
        rates = follow_rates(own, *self._compared)
        if self._is_by_hand and self._followed.made < _NEAR * (self.own.last.step - _FEW_STEPS) - self.round_steps:
            self._findings.require_accepted(
                "different rates",
                "the script sets its learning rate by its own counter, but no worker's has kept up with the run, so the"
                " rate would stay at the last one that any script has reached",
                _REMEDY,
            )
        elif rates is not own and not self._has_told_rate and self._is_far_from(rates):
            self._has_told_rate = True
            its, common = describe_difference(own, rates)
            self._log(
                f"this worker trains at the run's learning rate {common}, though its script has set and sees {its};"
                f" if that follows the script's own counter, {_REMEDY}"
            )
        return None if rates == own else rates

    def _is_far_from(self, rates: Sequence[float]) -> bool:
        last = self.own.last
        return last.made - self.loaded_steps > _OBSERVED and not are_near(last.rates, rates)
