"""Runs a script's passes by the clock: after each step, it skips the iterations whose work the other workers did."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from quorate.core.errors import QuorateError
from quorate.core.torchrun import count_local_ranks
from quorate.loops.script.clock import Place
from quorate.loops.step.shared_rates import read_rates
from quorate.loops.step.transport import InStep, Transport
from quorate.loops.step.watched import WatchedScript
from quorate.loops.work.body_watch import BodyWatch
from quorate.loops.work.divider import Divider
from quorate.loops.work.items import Counts, Items, PassItems
from quorate.loops.work.own_bars import OwnBars
from quorate.loops.work.own_counts import WEIGHT
from quorate.loops.work.progress import Rest
from quorate.loops.work.repeated_calls import RepeatedCalls
from quorate.loops.work.report import TimeReport
from quorate.loops.work.running_statistics import RunningStatistics
from quorate.loops.work.sitting_out import SittingOut
from quorate.loops.work.stops import INDEX, SHORTEST_PERIOD, LoopSource, Stop
from quorate.loops.work.validation_draws import ValidationDraws
from quorate.loops.work.weights import Weight
from quorate.training.outlook import EPOCH_TIME, LOOP_TIME, REMAINING_TIME

_MOST_CREDIT = 4  # times that of one step
_RARE = 1.001  # strides; a condition with a longer period is not met in each
_WATCHED = 16  # steps in which the script's rates are compared
_REMEDY = "take the count from `quorate.split_work(range(...))` or `quorate.split_work(enumerate(loader, start))`"


def _describe_short_period(stop: Stop, size: int) -> str:
    """Return a warning of a condition that is missed at times; its counter advances by `size` in each step."""
    text = f"{stop.line} is skipped at times, since its period of {stop.period} is"
    if size > 1:
        text += f" only {stop.period / size:.2g} optimizer steps of {size} iterations each"
    else:
        text += " so short"
    return f"{text}; a period of {SHORTEST_PERIOD * size} or more is never skipped"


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
        self._script = script
        self.divider = divider
        self._clock = script.clock
        self._transport = transport
        self._length = length
        self._weight = weight
        self.calls = RepeatedCalls(schedulers)
        self.bars = OwnBars()
        self._statistics = RunningStatistics(script.model)
        self._sitting_out = None
        if isinstance(transport.passes, InStep):
            self._sitting_out = SittingOut(transport.passes, transport.processes.log)
        self._stride: Stride | None = None  # the last one
        self._usual: Stride | None = None  # the last one that came twice in a row
        self.is_regular = True
        """Whether all strides of the last pass were the usual one, so that no process can have made more steps."""
        self._rates: list[tuple[float, ...]] = []
        self._checked: list[LoopSource] = []
        self._has_skipped = False
        self._findings: list[str] = []  # which matter only once something is skipped
        self._warned: set[str] = set()
        self._has_advised_weight = False  # to a counter, which may be the one that sets the rate
        self._clock.on_step = self._statistics.end_step
        self.place = place
        self.draws = ValidationDraws(script, self.place.seed, transport.processes.warn)
        self.report = TimeReport(self._clock, transport.processes, transport.party.own is not None)
        self.report.may_gain = transport.party.sampler is None
        is_on_cpu = all(each.is_cpu for each in script.model.parameters())
        self.report.shares_cpu = is_on_cpu and count_local_ranks(1) > transport.processes.shards

    def run(
        self,
        items: PassItems,
        start: int | None,
        source: LoopSource,
        on_skip: Callable[[int, int], None] = lambda items, steps: None,
        watch: BodyWatch | None = None,
    ) -> Iterator[tuple[int, Any]]:
        """Yield this process's items of a pass, each after the position that it stands for.

        Args:
            start: The script's count of the first item; None if it gets no counts.
            on_skip: Takes the items and the steps that are skipped; within a step, only items are.
        """
        clock = self._clock
        clock.passes += 1
        number = clock.passes
        made_before = clock.made
        position = 0
        self.is_regular = True
        clock.is_running = True
        self.divider.begin_pass(items, start, source)
        if watch is not None:
            watch.begin_pass()
        try:
            while True:
                first, made = position, clock.made
                is_ordinary = self._meets_no_condition(position, start, source, SHORTEST_PERIOD)
                self.report.begin_steps()
                try:
                    position += self._sit_out(position, items, start, source)
                    has_run = position == first
                    if has_run:
                        self.divider.begin_step(first)
                    while clock.made == made:
                        expected = position
                        position, item = self.divider.take(position)
                        if expected == first:
                            self._begin_stride()
                        self._skip_micro_batches(position - expected, on_skip)
                        meets_condition = source.is_read and not is_ordinary
                        self._script.note_condition(meets_condition)
                        if meets_condition:
                            self.draws.expect(position)
                        yield position, item
                        del item
                        self._script.meets_condition = False
                        self.draws.end()
                        self._script.between_passes.close()
                        self._require_latest(number)
                        if clock.made == made:
                            self._end_micro_batch(position == first, watch)
                        position += 1
                except StopIteration:
                    self.is_regular &= position == first
                    if position > first and clock.made == made:
                        self._keep_weight()
                    self._check_end(position, items.length, clock.made - made_before)
                    return
                finally:
                    if self._sitting_out is not None:
                        self._sitting_out.watch.stop()
                stride = Stride(position - first, clock.made - made)
                shares = (self.divider.share, self.divider.time_share)
                if has_run:
                    self.divider.end_step(position)
                if has_run and watch is not None:
                    watch.end_step()
                if self._sitting_out is not None and stride == self._stride:
                    self._sitting_out.end_step(source, stride.steps, "" if watch is None else watch.obstacle)
                    self.report.steps_wait = self._sitting_out.has_collectives
                unit = self._find_unit(stride, source)
                count = 0 if unit is None else self._count_skipped(unit, position, items, start, source)
                unit = unit or stride
                self._skip(count, unit, shares)
                if has_run:
                    self.calls.end_stride(count, is_ordinary)
                    self.bars.end_stride(self._weight.value)
                else:
                    self.calls.repeat(count)
                self.catch_up()
                position += count * unit.items
                on_skip(count * unit.items, count * unit.steps)
                self._check_script(stride, source, start is not None, watch)
                self._forecast(unit, position, items)
                self._stride = stride
        finally:
            if watch is not None:
                watch.end_pass()
            if clock.passes == number:
                clock.is_running = False
                self._script.meets_condition = False
                self.draws.end()
                self.divider.end_pass()
                self._weight.value = 1
                self._weight.micro_batches = 1
                self._statistics.end_step()

    def _begin_stride(self) -> None:
        """Let the next iterations stand for those that were skipped before them."""
        weight = self._weight
        skipped, weight.pending = divmod(weight.pending, self._usual.steps if self._usual else 1)
        weight.value = 1 + skipped
        self._statistics.begin_step(weight.value * (1 if self.divider.shape.rows else round(1 / self.divider.share)))
        self.calls.begin_stride()
        self.bars.begin_stride(weight.value)

    def _skip_micro_batches(self, count: int, on_skip: Callable[[int, int], None]) -> None:
        """Do what the script would in some iterations before the present one, whose batches other workers have."""
        weight = self._weight
        weight.micro_batches = max(0, 1 + count)
        weight.callers.clear()
        if count:
            self._has_skipped = True
            self.calls.repeat_micro_batches(count)
            self.bars.skip_micro_batches(0 if weight.of_micro_batches else count)
            on_skip(count, 0)

    def _end_micro_batch(self, is_first: bool, watch: BodyWatch | None) -> None:
        """Learn from an iteration without a step what the script does for each micro-batch."""
        if self.divider.shape.watch is not None:
            self._weight.of_micro_batches |= self._weight.callers
            self.calls.end_micro_batch(is_first)
            if is_first:
                self.bars.end_first_micro_batch()
            if watch is not None:
                watch.end_micro_batch()

    def _keep_weight(self) -> None:
        """Leave the skipped steps to the next pass, since the script has made no step that stands for them."""
        self._weight.pending += (self._weight.value - 1) * (self._usual.steps if self._usual else 1)

    def _find_unit(self, stride: Stride, source: LoopSource) -> Stride | None:
        """Return the stride of which some may be skipped after this one; None if that is not known."""
        if stride == self._stride:
            self._usual = stride
        usual = self._usual
        self.is_regular &= stride == usual
        if usual is not None and source.is_read and stride.steps == usual.steps and stride.items >= usual.items:
            if stride != usual:  # the script has left out a batch, and the other processes may not have
                self._transport.passes.expect_uneven_steps()
            return usual
        return stride if stride == self._stride else None  # the first one of a pass may be incomplete

    def catch_up(self) -> None:
        """Call the schedulers for the steps that only other processes have made."""
        missed, self._clock.missed = self._clock.missed, 0
        if missed:
            self._weight.pending += missed
            self.calls.repeat(missed // (self._usual.steps if self._usual else 1))

    def _meets_no_condition(self, position: int, start: int | None, source: LoopSource, shortest_period: float) -> bool:
        return all(self._list_distances(self._stride or Stride(1, 1), position, start, source, shortest_period))

    def _sit_out(self, position: int, items: PassItems, start: int | None, source: LoopSource) -> int:
        """Pass the next stride without the script if this process is behind, and may; return its number of items."""
        stride = self._stride
        if self._sitting_out is None or stride is None:
            return 0
        # With accumulation, the first stride of a pass may be incomplete.
        is_ordinary = position > stride.items or (position > 0 and self._clock.made == 1)
        is_ordinary &= items.length is None or position + 2 * stride.items <= items.length
        is_ordinary &= self._meets_no_condition(position, start, source, _RARE)
        if not self._sitting_out.is_due(is_ordinary):
            return 0
        if isinstance(items, Items | Rest):
            for offset in range(self.divider.count_turns(position, stride.items)):
                items.pass_over(position + offset)
        self._sitting_out.sit_out()
        self.calls.repeat(1)
        self._weight.pending += stride.steps
        self._has_skipped = True
        self.report.sit_out()
        return stride.items

    def _require_latest(self, number: int) -> None:
        if self._clock.passes != number:
            raise QuorateError(
                "two passes of `quorate.split_work` run at once, but the run has one clock",
                "wrap only the innermost loop that makes the steps; not the epochs, a second loader or a validation",
            )

    def _count_skipped(
        self, stride: Stride, position: int, items: PassItems, start: int | None, source: LoopSource
    ) -> int:
        """Return how many strides to skip from a position on."""
        clock = self._clock
        limits = [clock.count_skippable() // stride.steps, (items.last_reachable - position) // stride.items]
        if items.length is not None:  # an incomplete last accumulation can't stand for whole ones
            limits.append((items.length - position) // stride.items - 1)
        return max(0, min(limits + self._list_distances(stride, position, start, source, SHORTEST_PERIOD)))

    @property
    def skips_stops(self) -> bool:
        """Whether a latecomer leaves out validations and saves. A party repeats them, to know its best model."""
        return self._clock.is_behind and self._transport.party.own is None

    def _list_distances(
        self, stride: Stride, position: int, start: int | None, source: LoopSource, shortest_period: float
    ) -> list[int]:
        """Return the strides from a position to the run's last one, and to each stop that is not too frequent."""
        clock = self._clock
        limits = []
        if self._length is not None and clock.time < self._length:
            limits.append((self._length - clock.time - 1) // stride.steps)
        for stop in () if self.skips_stops else source.stops:
            count, size = clock.time + 1, stride.steps
            if stop.counter == INDEX:
                count, size = (start or 0) + position, stride.items
            distance = stop.count_before(count)
            is_frequent = 0 < stop.period < shortest_period * size
            if distance is not None and not is_frequent:
                limits.append(distance // size)
        return limits

    def _skip(self, count: int, stride: Stride, shares: tuple[float, float]) -> None:
        clock = self._clock
        self.report.end_steps(stride.steps, count * stride.steps, *shares)
        self._weight.pending += count * stride.steps
        self._has_skipped |= count > 0
        clock.skip(count * stride.steps, _MOST_CREDIT * stride.steps * clock.gain)

    def _forecast(self, stride: Stride, position: int, items: PassItems) -> None:
        if self._length is not None and self._clock.time <= self._length:
            self.report.forecast(self._length - self._clock.time, REMAINING_TIME)
        elif items.length is None:
            self.report.forecast(None, "")
        elif isinstance(items, Counts) or (isinstance(items, Rest) and items.are_counts):
            self.report.forecast((items.length - position) * stride.steps // stride.items, LOOP_TIME)
        else:
            self.report.forecast(items.length * stride.steps // stride.items, EPOCH_TIME)

    def warn(self, text: str) -> None:
        """Warn once."""
        if text not in self._warned:
            self._warned.add(text)
            self._transport.processes.warn(text)

    def _check_script(self, stride: Stride, source: LoopSource, has_count: bool, watch: BodyWatch | None) -> None:
        """Say in the first steps what of the script does not follow the clock."""
        if stride == self._stride and source not in self._checked:
            self._checked = [source]
            self._check_source(stride, source)
        if len(self._rates) < _WATCHED:
            self._check_rates(has_count)
        if watch is not None:
            if self.divider.has_partial_sums:
                watch.warn_of_step_sums()
            self._findings += watch.warnings
            watch.warnings = []
            self._has_advised_weight |= watch.has_advised_weight
        while self._findings and self._has_skipped:
            self.warn(self._findings.pop(0))

    def _check_rates(self, has_count: bool) -> None:
        self._rates.append(read_rates(self._script.optimizers))
        if len(self._rates) < _WATCHED or self._weight.was_read or self._has_advised_weight:
            return
        stepping = [] if self.calls.recorder is None else list(self.calls.recorder.stepping.values())
        may_follow = self.calls.follows_scheduler or self._clock.was_read or has_count
        if len(set(self._rates)) > _WATCHED // 2 and (stepping or not may_follow):
            who = f"a `{type(stepping[0]).__name__}`" if stepping else "the script"
            self._findings.append(
                f"{who} changes the learning rate by a counter of its own, which misses the steps that `split_work`"
                f" skips, so the schedule will not finish; add `{WEIGHT}` to that counter, or pass a scheduler with a"
                " method `step()` as `scheduler=`"
            )

    def _check_source(self, stride: Stride, source: LoopSource) -> None:
        for stop in source.stops:
            size = stride.items if stop.counter == INDEX else stride.steps
            if stop.line and size < stop.period < SHORTEST_PERIOD * size:
                self._findings.append(_describe_short_period(stop, size))
        for line in source.unknown:
            self._findings.append(f"{line} may miss counts that `split_work` skips; write it as `step % period == 0`")
        if source.limit:
            self._clock.is_followed = False
            self._findings.append(
                f"{source.limit} counts only this worker's iterations, which are fewer now; {_REMEDY}."
                " If you can't change that loop, `max_gain=1` in `quorate.distributed` keeps all iterations"
            )

    def _check_end(self, position: int, length: int | None, steps: int) -> None:
        if position > (self._stride.items if self._stride else 1) and not steps:
            self.warn("a pass of `quorate.split_work` has made no step; a validation needs its loader as it is")
        elif length is not None and position < length:
            self.warn(
                f"the iterator has run out after the work of {position} of its {length} items, since the workers need"
                " more items than one machine; give `quorate.split_work` a loader or a list, which can begin again"
            )
