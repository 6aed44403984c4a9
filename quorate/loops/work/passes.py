"""Runs a script's passes by the clock: after each step, it repeats the steps whose work the other workers did."""

from __future__ import annotations

import random
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack
from math import ceil, inf
from typing import Any, NamedTuple

from quorate.core.errors import QuorateError
from quorate.core.torchrun import count_local_ranks
from quorate.loops.script.clock import Place
from quorate.loops.script.module_calls import NextCall
from quorate.loops.step.transport import InStep, Transport
from quorate.loops.step.watched import WatchedScript
from quorate.loops.work.divider import Divider
from quorate.loops.work.items import Items, PassItems
from quorate.loops.work.progress import Rest
from quorate.loops.work.repeated_calls import RepeatedCalls
from quorate.loops.work.report import TimeReport
from quorate.loops.work.running_statistics import RunningStatistics
from quorate.loops.work.sitting_out import SittingOut
from quorate.loops.work.weights import Weight
from quorate.training.outlook import EPOCH_TIME, LOOP_TIME, REMAINING_TIME

_MOST_CREDIT = 4  # times that of one step
_WITHOUT_STEPS = (
    "a pass of `quorate.split_work` has called a model, but made no step. It has given each worker a different sample"
    " of its items, so a validation has not measured them all",
    "iterate over the loader itself, or call `model.eval()` before that pass",
)

Iterations = Generator[tuple[int, Any], None, int]
"""Yields items, each after its position, and returns the next position."""


class Stride(NamedTuple):
    """The items from one step to the next, and the steps that they make; accumulation has several items."""

    items: int
    steps: int


class Passes:
    """The passes of one loop.

    Args:
        place: That of this process, whose clock has begun.
        length: The steps of the whole run, if the script has given them.
    """

    def __init__(
        self,
        script: WatchedScript,
        transport: Transport,
        place: Place,
        schedulers: Sequence[Any],
        length: int | None,
        weight: Weight,
        divider: Divider,
    ) -> None:
        self.divider = divider
        self._clock = script.clock
        self._writes = script.writes
        self._findings = script.findings
        self._late_call = NextCall()  # of a module, in a pass whose first step is overdue
        self.on_stride: Callable[[Stride, int, PassItems], None] = lambda stride, position, items: None
        """Called after each step and its repeats, with the next position."""
        self._transport = transport
        self._length = length
        self._weight = weight
        self.calls = RepeatedCalls(schedulers)
        self._statistics = RunningStatistics(script.model)
        self._sitting_out = None
        if isinstance(transport.passes, InStep):
            self._sitting_out = SittingOut(transport.passes, transport.processes.log)
        self._stride: Stride | None = None  # the last one
        self._usual: Stride | None = None  # the last one that came twice in a row
        self._repeated = 0  # strides since the last real one
        self._has_kept_up = False
        self.is_regular = True
        """Whether all strides of the last pass were the usual one, so that no process can have made more steps."""
        self._clock.on_step = self._statistics.end_step
        self.place = place
        self.report = TimeReport(self._clock, transport.processes, transport.party.own is not None)
        self.report.may_gain = transport.party.sampler is None
        is_on_cpu = all(each.is_cpu for each in script.model.parameters())
        self.report.shares_cpu = is_on_cpu and count_local_ranks(1) > transport.processes.shards

    def run(
        self, items: PassItems, start: int | None, on_skip: Callable[[int, int], None] = lambda items, steps: None
    ) -> Generator[tuple[int, Any]]:
        """Yield this process's item for each position of a pass, after that position.

        Args:
            start: The script's count of the first item; None if it gets no counts.
            on_skip: Takes the items and the steps that a latecomer skips after a step.
        """
        clock = self._clock
        clock.passes += 1
        number = clock.passes
        made_before = clock.made
        position = 0
        self.is_regular = True
        self._late_call.has_come = False
        clock.is_running = True
        self.divider.begin_pass(items, start or 0)
        try:
            while True:
                first, made = position, clock.made
                is_real = not self._may_sit_out(position, items)
                if is_real:
                    position = yield from self._compute(position, number)
                else:
                    position = yield from self._sit_out(position, items, number)
                if clock.made == made and (is_real or position == items.length):
                    self.is_regular &= position == first
                    clock.pass_length = position
                    self._end_without_step(position > first, position, items.length, clock.made - made_before)
                    return
                stride = Stride(position - first, clock.made - made)
                if is_real and self._sitting_out is not None and stride == self._stride:
                    self._sitting_out.end_step(stride.steps)
                    self.report.steps_wait = self._sitting_out.has_collectives
                unit = self._find_unit(stride)
                self._has_kept_up |= unit is not None and not clock.is_behind
                count = 0 if unit is None else self._count_saved(unit, position, items)
                unit = unit or stride
                skipped = count if self._skips else 0
                self._skip(skipped, unit, is_real)
                position += skipped * unit.items
                on_skip(skipped * unit.items, skipped * unit.steps)
                for _ in range(count - skipped):
                    position = yield from self._repeat(position, unit, items, number)
                clock.skip(0, _MOST_CREDIT * unit.steps * clock.gain)
                self._forecast(unit, position, items)
                self.on_stride(unit, position, items)
                self._stride = stride
        finally:
            if clock.passes == number:
                clock.is_running = False
                self._late_call.cancel()
                self.divider.end_pass()
                self._weight.value = 1
                self._statistics.end_step()

    def wait_for_slowest(self, reason: str) -> None:
        """Let every process compute each step that any of them does."""
        if isinstance(self._transport.passes, InStep):
            self._transport.passes.note_obstacle(reason)
        self._sitting_out = None

    @property
    def _skips(self) -> bool:
        """Whether a latecomer leaves out iterations, with their validations and saves.

        A party repeats them, to know its best model. So does a worker that has only fallen behind.
        """
        is_late = self._clock.is_behind and not self._has_kept_up and self._transport.party.own is None
        return is_late or not self.divider.may_repeat_step

    def _compute(self, position: int, number: int) -> Iterations:
        """Run the iterations up to the next step, or to the end of the pass."""
        divider = self.divider
        made = self._clock.made
        first = position
        self.report.begin_steps()
        divider.begin_step(position)
        while self._clock.made == made:
            try:
                taken, item = divider.take(position)
            except StopIteration:
                break
            if position == first:
                self._begin_stride()
            if not first and position == (self._stride.items if self._stride else 1):
                self._late_call.wait()
            yield taken, item
            del item
            self._require_latest(number)
            divider.end_iteration(taken)
            position = taken + 1
        self._late_call.cancel()
        return position

    def _begin_stride(self) -> None:
        """Let the next iterations stand for those that were skipped or repeated before them."""
        weight = self._weight
        skipped, weight.pending = divmod(weight.pending, self._usual.steps if self._usual else 1)
        weight.value = 1 + skipped
        span = self.divider.part.parts if self.divider.shape.holds_batches else 1
        self._statistics.begin_step((weight.value + self._repeated) * span)
        self._repeated = 0
        self.calls.begin_stride()

    def _repeat(
        self, position: int, stride: Stride, items: PassItems, number: int, pass_step: Callable[[], None] | None = None
    ) -> Iterations:
        """Let the script go through a stride without computing it; `pass_step` takes part in the others' step."""
        clock = self._clock
        steps = 0

        def count_step() -> None:
            nonlocal steps
            steps += 1
            if pass_step is None:
                clock.skip(1, inf)
            else:
                pass_step()

        end = min(position + 2 * stride.items, items.length or position + stride.items)  # its accumulation may grow
        self._weight.value = 1
        self._repeated += 1
        self.report.begin_steps()
        try:
            with self.divider.repeat_step(count_step), ExitStack() as stack:
                for each in self._writes if pass_step is None else ():  # a step that is passed may merge an average
                    stack.enter_context(each.watch_repeat())
                while position < end and not steps:
                    yield position, self.divider.take_again(position)
                    self._require_latest(number)
                    self.divider.repeats.end()
                    position += 1
        finally:
            self.report.end_repeat(steps, were_made=pass_step is not None)
        return position

    def _find_unit(self, stride: Stride) -> Stride | None:
        """Return the stride of which some may be saved after this one; None if that is not known."""
        if stride == self._stride and stride.steps:
            self._usual = stride
        usual = self._usual
        self.is_regular &= stride == usual
        if usual is None or stride.steps != usual.steps or stride.items < usual.items:
            return None  # the first one of a pass may be incomplete
        if stride != usual:  # the script has left out a batch, and the other processes may not have
            self._transport.passes.expect_uneven_steps()
        return usual

    def catch_up(self) -> None:
        """Call the schedulers for the steps that only other processes have made."""
        missed, self._clock.missed = self._clock.missed, 0
        if missed:
            self._weight.pending += missed
            self.calls.repeat(missed // (self._usual.steps if self._usual else 1))

    def _may_sit_out(self, position: int, items: PassItems) -> bool:
        """Return whether this process is behind, and may leave the next stride to the others."""
        stride = self._stride
        if self._sitting_out is None or stride is None:
            return False
        # With accumulation, the first stride of a pass may be incomplete.
        is_possible = position > stride.items or (position > 0 and self._clock.made == 1)
        is_possible &= items.length is None or position + 2 * stride.items <= items.length
        is_possible &= self._length is None or self._clock.time + stride.steps != self._length
        return self._sitting_out.is_due(is_possible and self.divider.may_repeat_step)

    def _sit_out(self, position: int, items: PassItems, number: int) -> Iterations:
        assert self._stride is not None
        assert self._sitting_out is not None
        if isinstance(items, Items | Rest):
            for offset in range(self._stride.items):
                items.pass_over(position + offset)
        return (yield from self._repeat(position, self._stride, items, number, self._sitting_out.sit_out))

    def _require_latest(self, number: int) -> None:
        if self._clock.passes != number:
            raise QuorateError(
                "two passes of `quorate.split_work` run at once, but the run has one clock",
                "wrap only the innermost loop that makes the steps; not the epochs, a second loader or a validation",
            )

    def _count_saved(self, stride: Stride, position: int, items: PassItems) -> int:
        """Return how many strides from a position on need not be computed."""
        clock = self._clock
        kept = 0
        if clock.gain == self._transport.party.max_gain:
            # At a constant gain of 2, a penalty of every second step would be computed always, or never.
            kept = random.Random(self.place.seed + clock.time).randrange(ceil(clock.gain)) * stride.steps
        limits = [clock.count_skippable(kept) // stride.steps, (items.last_reachable - position) // stride.items]
        if items.length is not None:  # an incomplete last accumulation can't stand for whole ones
            limits.append((items.length - position) // stride.items - 1)
        if self._length is not None and clock.time < self._length:
            limits.append((self._length - clock.time - 1) // stride.steps)
        return max(0, min(limits))

    def _skip(self, count: int, stride: Stride, is_real: bool) -> None:
        """End a stride, and skip some."""
        shares = (self.divider.share, self.divider.time_share) if is_real else (1.0, 1.0)
        self.report.end_steps(stride.steps, count * stride.steps, *shares)
        self._weight.pending += count * stride.steps
        self._clock.skip(count * stride.steps, inf)
        if is_real:
            self.calls.end_stride(count)
        self.catch_up()

    def _forecast(self, stride: Stride, position: int, items: PassItems) -> None:
        if self._length is not None and self._clock.time <= self._length:
            self.report.forecast(self._length - self._clock.time, REMAINING_TIME)
        elif items.length is None:
            self.report.forecast(None, "")
        elif items.are_counts:
            self.report.forecast((items.length - position) * stride.steps // stride.items, LOOP_TIME)
        else:
            self.report.forecast(items.length * stride.steps // stride.items, EPOCH_TIME)

    def _end_without_step(self, has_begun: bool, position: int, length: int | None, steps: int) -> None:
        """End a pass that has made a number of steps; `has_begun`: within a stride."""
        if has_begun:  # no step stands for the skipped ones yet
            self._weight.pending += (self._weight.value - 1) * (self._usual.steps if self._usual else 1)
        if position > (self._stride.items if self._stride else 1) and not steps:
            if self._late_call.has_come:  # unlike a resumed script that only passes over the batches that it has had
                self._findings.defer("pass without steps", *_WITHOUT_STEPS, has_done_harm=True)
        elif length is not None and position < length:
            raise QuorateError(
                f"the iterator has run out after the work of {position} of its {length} items. The workers need more"
                " items than one machine, and these were too large to be kept",
                "give `quorate.split_work` a loader or a list, which can begin again",
            )
