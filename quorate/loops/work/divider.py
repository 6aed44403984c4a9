"""Runs this process's share of each step of a loop, and makes its gradients count as those of the whole step."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain, count
from typing import Any

from torch import Tensor

from quorate.loops.script.backward import find_caller, watch_backward
from quorate.loops.script.clock import Place
from quorate.loops.source.statements import find_loop
from quorate.loops.source.variables import list_consumers
from quorate.loops.step.gradients import Gradients
from quorate.loops.step.transport import Processes
from quorate.loops.step.watched import WatchedScript
from quorate.loops.work.accumulation import AccumulationWatch, has_gradients
from quorate.loops.work.cadence import Cadence, carries_over
from quorate.loops.work.items import OrderedItems, PassItems
from quorate.loops.work.own_divisor import OwnDivisor
from quorate.loops.work.step_shape import Stepped, StepShape
from quorate.loops.work.step_sums import explain_step_sums
from quorate.loops.work.step_times import StepTimes
from quorate.loops.work.stops import LoopSource
from quorate.loops.work.turns import (
    Pick,
    Turn,
    plan_exact_items,
    plan_exact_rows,
    plan_exact_share,
    plan_own_batches,
    plan_rotating_items,
)

_CARRIED_OVER = (
    "a pass has ended within an accumulation. Accelerate steps on a short last group only if its loader is prepared, so"
    " these batches join the next pass's first step, and the run has fewer steps than with a prepared loader; count"
    " your schedule's length as `epochs * len(loader) // accumulation`"
)


class Divider:
    """A *step* has the iterations up to the next call of `optimizer.step()`.

    Until it is known how they can be divided, all processes of a group make one machine's steps with its batches. If
    they then go on to average their gradients, they have had its model from the start.
    """

    def __init__(self, script: WatchedScript, gradients: Gradients, place: Place, processes: Processes) -> None:
        self._script = script
        self._division = script.division
        self._gradients = gradients
        self._first_place = place
        self._warn = processes.warn
        self._inner_sums: list[str] = []  # the warnings that are due when an inner loop is divided
        self._is_sharded = processes.shards > 1
        self.shape = StepShape(script.division, script.optimizers, place.size * place.is_fixed, processes.log)
        self._times = StepTimes(processes.read_own_seconds)
        self._divisor = OwnDivisor()
        self._counted = (0.0, 0.0)  # the sums of the steps' counts and coverages; see `weigh_by_count`
        self._items: Any = None
        self._start: int | None = None
        self._source = LoopSource([])
        self._step = range(0)  # the positions of a divided step; for an inner loop, those within that
        self._planned: Sequence[Turn] = ()
        self.turns: deque[Turn] = deque()
        """The iterations that a divided step has yet to run."""
        self._first = 0  # the position of the step's first iteration
        self._made = 0  # the steps before it
        self._run = 0  # the iterations since the last step, also in the pass before
        self._has_missed = False  # the step at the end of its turns
        self._reads_early = False  # the script has read its gradients before the last micro-batch of a step
        self._is_confirmed = False  # that the script's steps follow the counts that it gets
        self.scale = 1.0
        """The factor of the next backward passes."""
        self.share = 1.0
        """The share of the present step's pieces that this process computes."""

    def start(self, stack: ExitStack) -> None:
        """Follow the script's backward passes until `stack` is closed."""
        self._gradients.on_scaling = self._note_scaling
        stack.enter_context(watch_backward(self._follow_backward))

    @property
    def _place(self) -> Place:
        """That of this process among those that divide a step."""
        seat = self._division.seat
        return self._first_place if seat is None else self._first_place._replace(number=seat[0], size=seat[1])

    @property
    def is_in_order(self) -> bool:
        """Whether the processes take one machine's items, and not those that are dealt to each."""
        return self._division.gives_one_machine_step and not self._division.is_given

    @property
    def time_share(self) -> float:
        """The time of the present step, relative to that of one machine's."""
        fixed = self._division.pieces.fixed_share
        return fixed + (1 - fixed) * self.share

    @property
    def is_dividing(self) -> bool:
        """Whether the present step is divided."""
        return bool(self._planned) or (bool(self.shape.rows) and self.share < 1)

    @property
    def has_partial_sums(self) -> bool:
        """Whether a script's sums over a step are short now, unless it has one to divide its gradients by."""
        return bool(self._planned) and not self._divisor.exists

    def count_micro_batches(self) -> int:
        """Return those that one machine would have in a divided step."""
        return len(self._step) or 1

    def weigh_by_count(self, count: float) -> None:
        """Weight a federation's worker by the count, such as its tokens, by which a framework divides its losses.

        Args:
            count: The mean of this worker's processes in the present step.
        """
        if self._place.is_fixed:  # whose processes have agreed on one count
            return
        counts = self._counted[0] + count * self._place.size
        coverages = self._counted[1] + self._gradients.coverage
        self._counted = (counts, coverages)
        for number in range(len(self._gradients.reads)):
            self._gradients.divisors[number] = (count, count)
            self._gradients.whole_divisors[number] = counts / coverages if counts and coverages else 1.0

    def _count_own(self) -> int:
        """Return the pieces of a process whose node computes a whole step from its own batches."""
        return self._division.pieces.count_own(1)

    def begin_pass(self, items: PassItems, start: int | None, source: LoopSource) -> None:
        """Take the arguments of `Passes.run`."""
        periods = {each.period for each in source.stops}
        if self.shape.cadence and source.is_read and periods != {each.period for each in self._source.stops}:
            self.shape.observe()  # the script may accumulate another number of batches now
        if self.shape.cadence and source.is_read:
            self.shape.cadence = self.shape.cadence.follow(self._source.stops, source.stops)
            if self.shape.cadence is None:
                self.shape.observe()
        self._division.is_in_pass = True
        self._items = items
        self._start = start
        self._source = source

    def end_pass(self) -> None:
        """Release the items, and leave the script's further gradients as they are."""
        self._division.is_in_pass = False
        self._items = None
        if self._run and self._script.clock.made == self._made and any(map(carries_over, self.shape.counters)):
            self._warn(_CARRIED_OVER)
        if self._script.clock.made > self._made:  # the script has left the pass right after a step
            self._run = 0
        self.turns.clear()
        self.scale = 1.0
        self._gradients.is_deferred = False

    def begin_step(self, position: int) -> None:
        """Plan the step that begins at a position."""
        self._first = position
        self._made = self._script.clock.made
        self._has_missed = False
        self._step = range(0)
        self.shape.begin_step()
        self._planned = self._plan(position)
        self.turns = deque(self._planned)
        self.share = len(self._planned) / len(self._step) if self._planned and self._step else 1.0
        if self.shape.rows:
            self.share = self._find_share_of_rows()
        elif self._division.is_given:
            self.share = 1 / self._division.pieces.total
        self._note_coverage()
        self._divisor.begin_step()
        self._gradients.divisors.clear()
        if self._division.pieces.total > 1 or self._division.is_observing:
            self._times.begin_step()

    def _note_coverage(self) -> None:
        self._gradients.coverage = sum(each.scale for each in self._planned) / len(self._step) if self._planned else 1.0

    def _find_share_of_rows(self) -> float:
        return 1 / self._place.size if self.is_in_order else self._count_own() / self.shape.rows

    def _has_order(self) -> bool:
        return self.is_in_order and isinstance(self._items, OrderedItems) and self._items.has_order

    def _plan(self, position: int) -> list[Turn]:
        """Return the turns of a step; [] if it has all its iterations."""
        cadence = self.shape.cadence
        if cadence is None:
            return []
        count = (self._start or 0) + position if cadence.counter is None else cadence.counter.step
        if self._has_order():
            self._items.look_ahead(position + cadence.items)
        step = cadence.find_step(position, count, self._items.length)
        self._step = step
        is_carried_over = self._run > 0 and self._divisor.exists
        turns = self._plan_step(cadence, step) if step and not is_carried_over else []
        return turns if self.is_in_order or len(turns) < len(step) else []

    def _plan_step(self, cadence: Cadence, step: range) -> list[Turn]:
        required = cadence.list_required(step, self._start, self._source.found_stops)
        if self._divisor.exists:
            # The script's count would have the tokens of iterations without weight, or those of the pass before.
            needs_padding = self.is_in_order and len({*required, step[-1]}) > max(1, len(step) // self._place.size)
            if needs_padding or len(step) < cadence.items:
                return []
        if self.is_in_order:
            return plan_exact_share(step, self._place, required, pads=not self._divisor.exists)
        return plan_own_batches(step, self._count_own(), required)

    def count_turns(self, position: int, items: int) -> int:
        """Return the iterations that a process runs of a step with a number of items."""
        return len(self._plan(position)) or items

    def take(self, position: int) -> tuple[int, Any]:
        """Return the next iteration's position and item, given the position after the last one."""
        if self.turns:
            turn = self.turns.popleft()
        elif self._planned and not self._has_missed:
            turn = Turn(self._recover(position))
        else:
            turn = Turn(position)
        item = self._take_item(turn)
        self._run += 1
        if self.shape.watch is not None:
            self._division.has_micro_batches |= self._run > 1
            self.shape.watch.begin_iteration()
        cadence = self.shape.cadence
        if cadence is not None and cadence.counter is not None:
            cadence.counter.step += turn.position - position
        self._gradients.is_deferred = self._expects_more(turn.position)
        if self._division.setting and (self._run > 1 or self._planned):
            self._gradients.watch_reads()
        return turn.position, item

    def _expects_more(self, position: int) -> bool:
        """Return whether a read of the gradients in this iteration is known to precede further micro-batches."""
        if self._planned and not self._has_missed:
            return bool(self.turns)
        is_last = self._run >= self.shape.usual or position + 1 == self._items.length
        return self._reads_early and not is_last and self.shape.watch is None

    def _take_item(self, turn: Turn) -> Any:
        items = self._items
        self.scale = turn.scale
        rows = self.shape.rows
        if not self._has_order():
            if isinstance(items, OrderedItems):
                items.cut(self._count_own() if rows and self.share < 1 else 0)
            return items.take(turn.position)
        if items.length is not None and turn.position >= items.length:
            raise StopIteration
        picks: Iterator[Pick | None]
        if rows:
            self.scale = self._cut(turn.position).scale
            self._gradients.coverage = self.scale
            picks = (self._cut(each).pick for each in range(turn.position, items.length))
        elif turn.pick is not None:
            picks = (each.pick for each in chain([turn], list(self.turns), self._forecast_turns()))
        else:
            self._script.same_batch_remedy = ""
            picks = map(Pick, count(turn.position) if items.length is None else range(turn.position, items.length))
        return items.take_in_order(turn.position, picks)

    def _cut(self, position: int) -> Turn:
        return plan_exact_rows(position, self._items.count_rows(position), self._place)

    def _forecast_turns(self) -> Iterator[Turn]:
        """Yield the turns of the later steps of the pass, as long as nothing changes."""
        cadence = self.shape.cadence
        length = self._items.length
        if cadence is not None and length is not None:
            for first in range(self._step.stop, length, cadence.items):
                yield from self._plan_step(cadence, range(first, min(length, first + cadence.items)))

    def _recover(self, position: int) -> int:
        """Go on with whole iterations, since no step has followed the last turn; return the next position."""
        if position == self._items.length:  # a short last group, whose step comes later
            return position
        self._has_missed = True
        self.share = 1.0
        self._gradients.coverage = 1.0
        scale = max(each.scale for each in self._planned)
        if self._is_confirmed:
            return position
        for reads in self._gradients.reads if scale else ():
            reads.multiply(1 / scale)
        return self._first + len(self._planned)  # the skipped iterations may be due after all

    def split_inner_loop(self, micro_batches: Sequence[Any]) -> Iterator[Any]:
        """Yield this process's share of the micro-batches of one iteration."""
        shape = self.shape
        step = range(len(micro_batches))
        self._gradients.watch_reads()
        if shape.watch is not None and shape.inner_watch is None:
            self._script.same_batch_remedy = ""  # until they are divided, the workers may have the same ones
            self._division.has_micro_batches |= len(step) > 1
            frames = list_consumers(sys._getframe())
            code = find_loop(frames[-1]) if frames else None
            self._inner_sums = [] if code is None else explain_step_sums(code)
            del frames  # which would keep the pass alive after a `break`
            shape.inner_watch = AccumulationWatch(self._script.optimizers)
            yield from self._watch_inner_loop(shape.inner_watch, micro_batches)
            return
        if not shape.inner or not step:
            yield from self._run_inner_loop(micro_batches, [Turn(each) for each in step])
            return
        self._step = step
        self._planned = self._plan_inner_loop(step)
        self._note_coverage()
        self._has_missed = True  # the outer loop has no turns
        self.share = len(self._planned) / len(step)
        while self._inner_sums and self.share < 1 and self.has_partial_sums:
            self._warn(self._inner_sums.pop(0))
        yield from self._run_inner_loop(micro_batches, self._planned)

    def _plan_inner_loop(self, step: range) -> list[Turn]:
        # A script may reduce the gradients of a sharded model only at the last micro-batch.
        if self.is_in_order:
            return plan_exact_items(step, self._place, not self._divisor.exists, needs_last=self._is_sharded)
        if self._is_sharded:
            return plan_own_batches(step, self._count_own(), ())
        return plan_rotating_items(step, self._count_own(), self._place.number + self._script.clock.made)

    def _watch_inner_loop(self, watch: AccumulationWatch, micro_batches: Iterable[Any]) -> Iterator[Any]:
        made = self._script.clock.made
        for each in micro_batches:
            watch.begin_iteration()
            yield each
        watch.close(has_stepped=self._script.clock.made > made)

    def _run_inner_loop(self, micro_batches: Sequence[Any], turns: Sequence[Turn]) -> Iterator[Any]:
        try:
            for turn in turns:
                self.scale = turn.scale
                self._gradients.is_deferred = turn is not turns[-1]
                yield micro_batches[turn.position]
        finally:
            self.scale = 1.0
            self._gradients.is_deferred = False

    def end_step(self, position: int) -> None:
        """Note that the script has made its step before a position."""
        division = self._division
        shape = self.shape
        run, self._run = self._run, 0
        self.scale = 1.0
        self._gradients.is_deferred = False
        if shape.cadence is not None and self._planned:
            self._check_cadence(shape.cadence, run)
        elif not self._planned and (shape.cadence is None or position != self._step.stop):
            last = None if self._start is None else self._start + position - 1
            rows = self._items.count_rows(0) if division.may_cut and isinstance(self._items, OrderedItems) else 0
            if shape.watch is not None and rows:
                self._times.end_whole_batch()
            was_observing = division.is_observing
            shape.end_step(Stepped(position - self._first, last, position == self._items.length, self._source, rows))
            if was_observing:
                return
        self.turns.clear()
        if self._planned and division.is_exact and not self._divisor.exists:
            shape.tell_of_padding(self._place.size)
        if division.pieces.total > 1 and not division.is_observing:
            self._times.end_step(self.share, is_cut=bool(shape.rows))
            division.divided_steps += 1
            division.whole_seconds = self._times.whole_seconds
            fixed_share = 0.0 if division.is_given else self._times.fixed_share
            division.pieces = division.pieces._replace(fixed_share=fixed_share)

    def _check_cadence(self, cadence: Cadence, run: int) -> None:
        if not self.turns and not self._has_missed:
            self._is_confirmed |= len(self._planned) < cadence.items == len(self._step)
        elif self._has_missed and not self._is_confirmed and run == cadence.items:
            self.shape.refuse_own_counter()
        else:
            self.shape.observe()

    def _list_watches(self) -> list[AccumulationWatch]:
        return [each for each in (self.shape.watch, self.shape.inner_watch) if each is not None]

    @contextmanager
    def _follow_backward(self, losses: Sequence[Tensor], keeps_graph: bool) -> Iterator[float]:
        for watch in self._list_watches():
            watch.note_backward(losses)
        for reads in self._gradients.reads:
            reads.is_continued |= reads.is_exchanged and has_gradients([reads.optimizer])
            self._reads_early |= reads.is_continued
        yield self.scale
        if not self._script.clock.made:
            self._times.end_first_backward(find_caller())
            self._division.seconds_without_warm_up = self._times.seconds_without_warm_up
        if self._division.pieces.total > 1:
            self._times.end_backward()

    def _note_scaling(self, number: int, read_factor: Callable[[], float]) -> bool:
        """Return whether the script may scale an optimizer's gradients before their exchange."""
        if self.shape.watch is not None:
            for watch in self._list_watches():
                watch.note_scaling()
            self._divisor.note_whole(number, read_factor)
            return True
        if self._planned and not self._gradients.is_deferred:
            is_fewer = len(self._planned) < len(self._step)
            self._divisor.correct(number, read_factor, self._planned, is_fewer, self._gradients)
        return bool(self._planned)
