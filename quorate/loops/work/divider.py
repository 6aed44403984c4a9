"""Plans this process's part of each step of a loop, and makes its gradient count as that of the whole step."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import chain, count
from math import ceil
from typing import Any

from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.global_generators import RandomState
from quorate.core.prng import Rand
from quorate.loops.script.backward import find_caller, watch_backward
from quorate.loops.script.clock import Place
from quorate.loops.script.repeats import REPEAT, HeldBatch, Repeats, Role
from quorate.loops.script.sharding import reduce_next_gradients, reshard
from quorate.loops.step.gradients import Gradients
from quorate.loops.step.transport import Processes
from quorate.loops.step.watched import WatchedScript
from quorate.loops.work import turns
from quorate.loops.work.items import OrderedItems, PassItems
from quorate.loops.work.own_divisor import OwnDivisor
from quorate.loops.work.steadiness import Changes, Doubt, SpanLosses
from quorate.loops.work.step_check import OUTSIDE, UNSTEADY, StepCheck, find_problem
from quorate.loops.work.step_shape import COMMUNICATES, StepShape
from quorate.loops.work.step_times import StepTimes
from quorate.loops.work.step_watch import StepWatch
from quorate.loops.work.turns import Part, Pick, Turn
from quorate.training.miniature import list_parameters

_EARLY_STEP = (
    "the script has stepped after fewer micro-batches than before, and has read its gradients just before. Quorate has"
    " expected more of them, so the script has seen only this worker's part",
    "clip with `torch.nn.utils.clip_grad_norm_`, change the accumulation between two `with` blocks, or pass"
    " `divide=False`",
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
        self._processes = processes
        self.repeats = Repeats(script.model, script.optimizers, processes.count_collectives, processes.log)
        self.shape = StepShape(script, processes.log)
        self.divisor = OwnDivisor(gradients)
        self._watch = StepWatch(gradients, processes.count_collectives)
        self._times = StepTimes(processes.read_own_seconds)
        self._check: StepCheck | None = None
        self._losses = SpanLosses()
        self._doubt = Doubt()
        self._batch = HeldBatch(self.repeats.device)
        self._inner_batch = HeldBatch(self.repeats.device)
        self._next_draws: RandomState | None = None  # which repeats of the last step's batch must not set back
        self._items: Any = None
        self._start = 0  # the script's count for the first item of the pass
        self._made = 0  # the steps before the present one
        self._is_first_of_pass = True
        self._unrecorded: set[int] = set()  # the optimizers whose present gradients `script.repeated_steps` lacks
        self._covered = (0.0, 0)  # the micro-batches that the gradients stand for, and those of the step
        self.runs_all_iterations = True
        """False for a framework that counts the other workers' micro-batches by itself."""
        self.may_repeat_step = False
        """Whether the present step is recorded, so that the script can go through it again."""
        self.step = range(0)
        """The positions of a divided step; for an inner loop, those within that."""
        self.part = Part()
        self.turns: deque[Turn] = deque()
        """The iterations that a divided step has yet to run."""
        self.turn = Turn(0, 0)
        self.share = 1.0
        """The share of the present step's pieces that this process computes."""

    def start(self, stack: ExitStack) -> None:
        """Follow the script's calls until `stack` is closed."""
        self.repeats.start(stack)
        self.repeats.before_backward = self._prepare_backward
        outputs = self.repeats.outputs
        outputs.ignores_state = self._script.given.reuse_outputs is True
        outputs.now = self._times.read
        outputs.before_call = lambda arguments: self._check.note_call(arguments) if self._check else None
        outputs.on_batch = lambda batch: self._check.note_batch(batch) if self._check else None
        self._gradients.on_scaling = self._note_scaling
        self._gradients.after_exchange = self._record
        for number, reads in enumerate(self._gradients.reads):
            reads.before_sum = self.repeats.run_postponed
            reads.after_sum = partial(self._note_sum, number)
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
    def are_all_dividing(self) -> bool:
        """Whether all workers divide the present step, and can exchange their records of it."""
        division = self._division
        return self._first_place.is_fixed and self.is_in_order and not (division.is_alone or division.gains_nothing)

    @property
    def time_share(self) -> float:
        """The time of the present step, relative to that of one machine's."""
        fixed = self._division.pieces.fixed_share
        return fixed + (1 - fixed) * self.share

    @property
    def is_dividing(self) -> bool:
        """Whether the present step is divided."""
        return bool(self.step) or (bool(self.shape.rows) and self.share < 1)

    def begin_pass(self, items: PassItems, start: int) -> None:
        """Take the arguments of `Passes.run`."""
        self._division.is_in_pass = True
        self._items = items
        self._start = start
        self._is_first_of_pass = True

    def end_pass(self) -> None:
        """Release the items, and leave the script's further gradients as they are."""
        self._division.is_in_pass = False
        self.repeats.run_postponed()
        self._end_turn()
        self._close_check()
        if self._script.clock.made > self._made and self._watch.accumulated:  # the script has left right after a step
            self._check = None  # the others may not have left, so it is repeated in the next step
            self._watch.end_iteration()
            self._end_step(self.turn.position)
        if self._watch.reads_early and self._watch.accumulated:  # the left-over micro-batches have made no step
            for reads in self._gradients.reads:
                reads.is_continued |= reads.is_exchanged
        self._items = self._next_draws = None
        self._made = self._script.clock.made
        self._leave_plan()
        self._gradients.is_deferred = False

    def _leave_plan(self) -> None:
        """Make the next iterations whole."""
        self.turns.clear()
        self.step = range(0)
        self.part = Part()
        if self._counts_first_only:
            self.part = Part(factor=self._place.size if self._place.number == 0 else 0.0)
        self._gradients.is_partial = False

    @property
    def _counts_first_only(self) -> bool:
        """Whether the gradient of the present step is that of the first worker."""
        is_checked = self._check is not None and self._check.is_compared
        return self._division.is_in_pass and (is_checked or (self.shape.follows_first and self.are_all_dividing))

    def begin_step(self, position: int) -> None:
        """Plan the step that begins at a position, or that goes on there after the end of a pass."""
        division = self._division
        shape = self.shape
        outputs = self.repeats.outputs
        self._made = self._script.clock.made
        self._check = None
        if division.is_doubted:
            division.is_doubted = division.has_doubt = False
            shape.check_again()
        self._leave_plan()
        self.share = 1 / division.pieces.total if division.is_given else 1.0
        if not self._watch.accumulated:
            self._covered = (0.0, 0)
        self.divisor.begin_step()
        if division.pieces.total > 1 or division.is_observing:
            self._times.begin_step()
        if shape.rows:
            self.share = 1 / self._place.size if self.is_in_order else division.pieces.count_own(1) / shape.rows
        elif shape.inner:
            self._divide(range(shape.inner), shape.inner)
            self.turns.clear()
        elif shape.cadence and (items := shape.cadence.predict(self._start + position, self._watch.accumulated)):
            if self._has_order():
                self._items.look_ahead(position + items)
            self._divide(range(position, position + items), shape.cadence.items)
        self.may_repeat_step = not division.gives_one_machine_step or not self._first_place.is_fixed
        may_repeat = self.may_repeat_step or division.is_observing or bool(self.step)
        outputs.is_recording = may_repeat and shape.holds_batches and self.runs_all_iterations
        # Workers whose own loaders give the same batches would compute the same ones, which only a comparison shows.
        is_trusted = not self.is_in_order or self.are_all_dividing or self._script.given.reuse_outputs is True
        outputs.repeats_batches = outputs.is_recording and is_trusted
        outputs.reused_seconds = 0.0
        outputs.drop_graphs()

    def _has_order(self) -> bool:
        return self.is_in_order and isinstance(self._items, OrderedItems) and self._items.has_order

    def _divide(self, step: range, usual: int) -> None:
        """Plan the turns of a step, unless it must be whole."""
        shape = self.shape
        if not shape.inner and self._items.length is not None:
            step = range(step.start, min(step.stop, self._items.length))
        is_usual = len(step) == usual and (bool(shape.inner) or not self._watch.accumulated)
        needs_check = self._check is None and shape.needs_check(self.are_all_dividing)
        if not step or (not is_usual and (self.divisor.exists or needs_check)):
            return
        part = self._find_part(len(step))
        # A process that is a node by itself divides nothing, but its record must stay like those of its group.
        if needs_check and (part.parts > 1 or (self._first_place.is_fixed and not self.are_all_dividing)):
            self._begin_check()
        if part.parts == 1:
            return
        if self._counts_first_only:
            part = Part(factor=self._place.size) if self._place.number == 0 else part._replace(factor=0.0)
        else:
            self.share = len(step[part.number :: part.parts]) / len(step)
        self.step = step
        self.part = part
        if part.number and self._takes_batches_late:
            self.turns = deque(turns.plan_late_turns(step, part))
            self._next_draws = RandomState(self.repeats.device)
        else:
            self.turns = deque(self._plan_turns(step, part))
        self._cover(part.factor * len(step[part.number :: part.parts]), len(step))
        self._gradients.is_partial = True

    @property
    def _takes_batches_late(self) -> bool:
        """Whether an early batch would cost a second forward pass, and the step may begin with the last step's.

        It must not if the script counts its batches for a divisor, or if all workers must compute at the same time.
        """
        shape = self.shape
        is_possible = shape.holds_batches and not (shape.postpones or self.divisor.exists or self._is_first_of_pass)
        has_batch = (self._inner_batch if shape.inner else self._batch).is_held and self._check is None
        return self.repeats.outputs.has_recomputed and is_possible and has_batch

    def _find_part(self, items: int) -> Part:
        place = self._place
        if self.is_in_order:
            return turns.find_exact_part(place, turns.count_parts(items, place.size, self.divisor.exists))
        pieces = self._division.pieces  # only the processes of a node divide the step, each with its own batches
        parts = turns.count_parts(items, ceil(pieces.total / pieces.count_own(1)), self.divisor.exists)
        return Part((place.number + self._made) % parts, parts, parts)

    def _plan_turns(self, step: range, part: Part) -> list[Turn]:
        if not self.runs_all_iterations:
            return turns.plan_without_repeats(step, part)
        return turns.plan_turns(step, part, self.shape.holds_batches, self.shape.postpones)

    def _cover(self, covered: float, items: int) -> None:
        self._covered = (self._covered[0] + covered, self._covered[1] + items)
        self._gradients.coverage = self._covered[0] / self._covered[1]

    def _begin_check(self) -> None:
        seed = Rand(self._first_place.seed).fold("check", self._made, self._first_place.shard).seed % (1 << 31)
        parameters = [each for optimizer in self._script.optimizers for each in list_parameters(optimizer)]
        self._check = StepCheck(parameters, seed if self.are_all_dividing else None)

    def _close_check(self) -> None:
        if self._check is not None:
            self._script.between_passes.restore_generators()  # whose context lies within the check's
            self._check.close()

    def take(self, position: int) -> tuple[int, Any]:
        """Begin the next iteration, and return its position and item, given the position after the last one."""
        shape = self.shape
        if self.turns:
            turn = self.turns.popleft()
        elif shape.inner and self.step:  # one part of the workers computes what surrounds the inner loop
            turn = Turn(position, position, Role(is_real=self.part.number == 0 or self._check is not None))
        else:
            turn = Turn(position, position)
            if self._check is None:  # an expected step may have failed to come
                self._leave_plan()
                self._cover(1, 1)
        self.turn = turn
        key = turn._replace(position=OUTSIDE, source=OUTSIDE) if shape.inner else turn
        item = self._begin_turn(key, self._batch, partial(self._take_item, turn))
        if not turn.role.begins_span:
            self._items.reach(turn.position)
        self._watch.begin_iteration()
        if self._division.is_observing and self._watch.observed.items:
            self._note_micro_batches()
        is_last = self._watch.accumulated >= shape.usual or position + 1 == self._items.length
        expects_more = self._watch.reads_early and not is_last and not self._division.is_observing
        self._gradients.is_deferred = bool(self.turns) if self.step else expects_more
        if self.may_repeat_step or self.step or (self._division.setting and self._watch.accumulated > 1):
            self._gradients.watch_reads()
        return turn.position, self._items.take(turn.position) if self._items.are_counts else item

    def _note_micro_batches(self) -> None:
        self._division.has_micro_batches = True
        self._script.same_batch_remedy = ""  # the workers may have the same ones, of which each computes its own

    def _begin_turn(self, turn: Turn, batch: HeldBatch, take: Callable[[], Any]) -> Any:
        """Return the item of an iteration, of the loop or of an inner one."""
        role = turn.role
        check = self._check
        if role.begins_span:
            if self._next_draws is not None:
                self._next_draws.restore()
                self._next_draws = None
            if check is not None:
                check.seed_generators(turn.source)
            item = take()
            if check is not None:  # a loader draws more numbers if it begins anew
                check.seed_generators(turn.source)
            if self.may_repeat_step or (self.part.parts > 1 and self.shape.holds_batches and self.runs_all_iterations):
                batch.hold(item)
            self._times.lap(role.is_real or role.precedes_real)
        else:
            item = batch.repeat()
        if check is not None:
            check.begin_iteration(turn.position, item, role.is_real)
        if self.step and turn.position != OUTSIDE and self.runs_all_iterations:
            self._losses.begin_iteration(role.begins_span)
        self._watch.begin_micro_batch(self._division.is_observing)
        self.repeats.begin(role if self.runs_all_iterations else Role())
        return item

    def _end_turn(self) -> None:
        self.repeats.end()
        self._losses.end_iteration(self.repeats.outputs.has_other_inputs)

    def _take_item(self, turn: Turn) -> Any:
        items = self._items
        rows = self.shape.rows
        if not self._has_order():
            if isinstance(items, OrderedItems):
                items.cut(self._division.pieces.count_own(1) if rows and self.share < 1 else 0)
            return items.take(turn.position)
        if items.length is not None and turn.position >= items.length:
            raise StopIteration
        picks: Iterator[Pick]
        if rows:
            self.part = Part(factor=self._cut(turn.position)[1])
            self._gradients.coverage = self.part.factor
            picks = (self._cut(each)[0] for each in range(turn.position, items.length))
        elif self.step and not self.shape.inner:
            later = chain([turn], list(self.turns), self._forecast_turns(self.step.stop))
            picks = (Pick(each.source) for each in later if each.role.begins_span)
        else:
            self._script.same_batch_remedy = ""
            picks = map(Pick, count(turn.position) if items.length is None else range(turn.position, items.length))
        return items.take_in_order(turn.position, picks)

    def _cut(self, position: int) -> tuple[Pick, float]:
        return turns.pick_rows(position, self._items.count_rows(position), self._place)

    def _forecast_turns(self, position: int) -> Iterator[Turn]:
        """Yield the turns of the later steps of the pass, as long as nothing changes."""
        cadence = self.shape.cadence
        length = self._items.length
        if cadence is not None and length is not None:
            for first in range(position, length, cadence.items):
                step = range(first, min(length, first + cadence.items))
                yield from self._plan_turns(step, self._find_part(len(step)))

    def end_iteration(self, position: int) -> None:
        """End the iteration at a position."""
        watch = self._watch
        self._end_turn()
        watch.end_iteration()
        has_stepped = self._script.clock.made > self._made
        if has_stepped and self.turns and self._gradients.has_early_read and self._check is None:
            raise QuorateError(*_EARLY_STEP)
        if has_stepped:
            self._end_step(position)
        elif self.step and not self.turns and 0 in watch.exchanged:  # the script has left out the update
            self._end_step(position)
            self.begin_step(position + 1)
        else:
            watch.end_micro_batch()
            self._times.lap(self.turn.role.is_real)

    def _end_step(self, position: int) -> None:
        division = self._division
        shape = self.shape
        observed = self._watch.observed
        self._watch.restart()
        self._gradients.is_deferred = False
        was_observing = division.is_observing
        is_expected = self._is_first_of_pass or position + 1 == self.step.stop
        self._is_first_of_pass = False
        if self._script.clock.made > self._made + 1:
            observed.most_calls = 0
        if self.repeats.outputs.has_collectives:
            observed.problem = COMMUNICATES
        rows = self._items.count_rows(0) if division.may_cut and isinstance(self._items, OrderedItems) else 0
        if was_observing and rows:
            self._times.end_whole_batch()
        shape.end_step(observed, self._start + position, is_expected, position + 1 == self._items.length, rows)
        changes = self._losses.count_changes()
        if self._check is None and self.step and shape.holds_batches and self._script.given.reuse_outputs is None:
            self._follow_changes(changes)
        if self._check is not None:
            self._close_check()
            problem = self._judge(self._check, position, observed.is_complete, changes)
            shape.end_check(problem, observed.items, self._check.is_compared)
        elif division.pieces.total > 1 and not was_observing and not division.is_observing:
            self._times.end_step(self.share, self.repeats.outputs.reused_seconds, is_cut=bool(shape.rows))
            division.divided_steps += 1
            division.whole_seconds = self._times.whole_seconds
            if shape.cadence or shape.inner or shape.rows:
                division.pieces = division.pieces._replace(fixed_share=self._times.fixed_share)

    def _follow_changes(self, changes: Changes) -> None:
        """Take the changes of the loss in a divided step that is not compared."""
        if self.are_all_dividing:
            self._division.has_doubt = self._doubt.end_step(changes.total, self.part.parts)
        elif not changes.are_steady:
            self.shape.give_own_batches(UNSTEADY)

    def _judge(self, check: StepCheck, position: int, is_complete: bool, changes: Changes) -> str | None:
        """Return the result of a check; all workers get the same one if they compare."""
        if not check.is_compared:
            return "" if changes.are_steady else UNSTEADY
        record = check.describe(self.divisor.present, self.part.parts)
        record |= {"shard": self._first_place.shard, "end": position, "is_complete": is_complete}
        record["has_repeated"] = self._script.given.reuse_outputs is None
        record |= {"is_steady": changes.are_steady, "changes": changes.total}
        records = self._processes.gather(record | {"holds_batches": self.shape.holds_batches})
        self._doubt.note_comparison(max(each["changes"] for each in records))
        self._division.is_doubted = self._division.has_doubt = False
        if len({each["holds_batches"] for each in records}) > 1:  # the own check of some has failed
            self.shape.holds_batches = False
            return None
        return find_problem(records, self.shape.holds_batches)

    @contextmanager
    def repeat_step(self, on_step: Callable[[], None]) -> Iterator[None]:
        """Let the script go through a step without an update, with the items of `take_again`."""
        draws = RandomState(self.repeats.device)  # a later step must not use the numbers of the last one's optimizer
        self._gradients.is_deferred = True
        self._gradients.is_partial = False
        try:
            with self._script.repeated_steps.open(on_step):
                yield
        finally:
            self.repeats.end()
            self._gradients.is_deferred = False
        draws.restore()

    def take_again(self, position: int) -> Any:
        """Begin an iteration of a repeated step, and return its item."""
        self._items.reach(position)
        item = self._batch.repeat()
        self.repeats.begin(REPEAT)
        return self._items.take(position) if self._items.are_counts else item

    def split_inner_loop(self, micro_batches: Sequence[Any]) -> Generator[Any]:
        """Yield the item of each iteration of an inner loop."""
        outer = self.repeats.role
        try:
            if self._script.repeated_steps.is_open and self._inner_batch.is_held:
                for _ in micro_batches:
                    self.repeats.begin(REPEAT)
                    yield self._inner_batch.repeat()
            elif self._script.repeated_steps.is_open:
                yield from micro_batches
            else:
                yield from self._run_inner_loop(micro_batches)
        finally:
            self.repeats.run_postponed()
            self.repeats.begin(outer)
            self._gradients.is_deferred = self._script.repeated_steps.is_open
            if self._check is not None:
                self._check.seed_generators(OUTSIDE - 1)
                self._check.begin_iteration(OUTSIDE, None, is_real=True)

    def _run_inner_loop(self, micro_batches: Sequence[Any]) -> Iterator[Any]:
        shape = self.shape
        watch = self._watch
        step = range(len(micro_batches))
        self._gradients.watch_reads()
        if self._division.is_observing and len(step) > 1:
            watch.observed.inner = max(watch.observed.inner, len(step))
            self._note_micro_batches()
        planned = [Turn(each, each) for each in step]
        if shape.inner and self.step:
            self._leave_plan()
            self._covered = (0.0, 0)
            self._gradients.coverage = 1.0
            self._divide(step, shape.inner)
            planned = list(self.turns) or planned
            self.turns.clear()
            self.step = self.step or step
        for turn in planned:
            item = self._begin_turn(turn, self._inner_batch, partial(micro_batches.__getitem__, turn.source))
            self._gradients.is_deferred = turn is not planned[-1] and not self._division.is_observing
            made = self._script.clock.made
            yield item
            self._end_turn()
            if turn is not planned[-1]:
                watch.end_micro_batch()
                watch.observed.has_inner_steps |= self._script.clock.made > made
                self._times.lap(turn.role.is_real)

    def _prepare_backward(self, losses: Sequence[Tensor]) -> None:
        """Prepare the gradients for a call of `backward()`, which may not run."""
        if self._script.repeated_steps.is_open:
            self._script.repeated_steps.show_gradients()
            return
        role = self.repeats.role
        self._watch.note_backward()
        self._times.lap(role.is_real)
        self._unrecorded = set(range(len(self._gradients.reads)))
        self._losses.note_losses(losses)
        for reads in self._gradients.reads:
            reads.set_factor(self.part.factor, keeps_sum=not self._counts_first_only)
            if not role.is_real or role.postpones:
                reads.mark_missing()

    @contextmanager
    def _follow_backward(self, losses: Sequence[Tensor], keeps_graph: bool) -> Iterator[None]:
        is_first = not self._script.clock.made and self._division.is_observing
        if self.step and self._processes.shards > 1:
            reduce_next_gradients(self._script.model)
        with (
            self._watch.watch_backward() if is_first else nullcontext(),
            self._check.measure() if self._check is not None and self.step else nullcontext(),
        ):
            yield
        if not self._script.clock.made:
            self._times.end_first_backward(find_caller())
            self._division.seconds_without_warm_up = self._times.seconds_without_warm_up
        self._times.lap(is_useful=True)

    def _note_sum(self, number: int) -> None:
        """Note that an optimizer's gradients are complete, and are about to be exchanged."""
        if self._script.repeated_steps.is_open:
            return
        if self.step and self._processes.shards > 1:  # FSDP2 would keep a repeat's whole weights beyond the update
            reshard(self._script.model)
        self._watch.exchanged.add(number)
        if number == 0:  # the program may seed the generators for its next steps
            self._close_check()

    def _record(self, number: int) -> None:
        """Keep the exchanged gradients for the repeats, so that all workers see the same norms and overflows."""
        self._watch.observed.callers.clear()
        if self.may_repeat_step and number in self._unrecorded:
            self._unrecorded.remove(number)
            self._script.repeated_steps.record(number)

    def _note_scaling(self, number: int, read_factor: Callable[[], float]) -> bool:
        """Return whether the script may scale an optimizer's gradients before their exchange."""
        if self._script.repeated_steps.is_open or not (self._division.is_observing or self.step):
            return False
        self._watch.has_scaled = True
        if not self._gradients.is_deferred:
            self.divisor.note_scaling(number, read_factor, is_divided=bool(self.step))
        return True
