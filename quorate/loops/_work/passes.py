"""Runs a script's passes by the clock: after each step, it skips the iterations whose work the other workers did."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from quorate.core.errors import QuorateError
from quorate.loops._work.items import Counts, Items, PassItems
from quorate.loops._work.report import TimeReport
from quorate.loops._work.sitting_out import SittingOut
from quorate.loops._work.stops import INDEX, OWN, SHORTEST_PERIOD, LoopSource
from quorate.loops.script._schedulers import Schedulers
from quorate.loops.script._shared_rates import read_rates
from quorate.loops.script._transport import InStep, Transport
from quorate.loops.script._watched import WatchedScript

_MOST_CREDIT = 4  # times that of one step
_RARE = 1.001  # strides; a condition with a longer period is not met in each
_WATCHED = 16  # steps in which the script's rates are compared
_REMEDY = "take the count from `quorate.split_work(range(...))` or `quorate.split_work(enumerate(loader, start))`"


class Stride(NamedTuple):
    """The items from one step to the next, and the steps that they make; accumulation has several items."""

    items: int
    steps: int


class Passes:
    """The passes of one loop.

    Args:
        length: The steps of the whole run, if the script has given them.
    """

    def __init__(
        self, script: WatchedScript, transport: Transport, schedulers: Sequence[Any], length: int | None
    ) -> None:
        self._script = script
        self._clock = script.clock
        self._transport = transport
        self._length = length
        self._schedulers = Schedulers(schedulers)
        self._last_calls = [0] * len(schedulers)  # in the last stride
        self._owed = [0] * len(schedulers)  # the strides that were skipped after a first call
        self._regular_calls = [0] * len(schedulers)
        self._sitting_out = SittingOut(transport) if isinstance(transport, InStep) else None
        self._follows_scheduler = False
        self._stride: Stride | None = None
        self._rates: list[tuple[float, ...]] = []
        self._checked: list[LoopSource] = []
        self._warned: set[str] = set()
        self._clock.is_used = True
        self.place = transport.begin_clock()
        self.report = TimeReport(self._clock, transport)

    def run(
        self,
        items: PassItems,
        start: int | None,
        source: LoopSource,
        on_skip: Callable[[int, int], None] = lambda items, steps: None,
    ) -> Iterator[tuple[int, Any]]:
        """Yield this process's items of a pass, each after the position that it stands for.

        Args:
            start: The script's count of the first item; None if it gets no counts.
            on_skip: Takes the items and the steps that are skipped.
        """
        clock = self._clock
        clock.passes += 1
        number = clock.passes
        made_before = clock.made
        position = 0
        clock.is_running = True
        try:
            while True:
                first, made = position, clock.made
                calls = self._schedulers.get_positions()
                self.report.begin_steps()
                try:
                    position += self._sit_out(position, items, start, source)
                    while clock.made == made:
                        yield position, items.take(position)
                        position += 1
                        self._require_latest(number)
                except StopIteration:
                    self._check_end(position, items.length, clock.made - made_before)
                    return
                finally:
                    if self._sitting_out is not None:
                        self._sitting_out.watch.stop()
                stride = Stride(position - first, clock.made - made)
                if self._sitting_out is not None and stride == self._stride:
                    self._sitting_out.end_step(source, *stride)
                    self.report.steps_wait = self._sitting_out.has_collectives
                count = self._count_skipped(stride, position, items, start, source)
                self._skip(count, stride)
                self._repeat_calls(calls, count)
                position += count * stride.items
                on_skip(count * stride.items, count * stride.steps)
                self._check_script(stride, source, has_count=start is not None)
                self._forecast(stride, position, items)
                self._stride = stride
        finally:
            if clock.passes == number:
                clock.is_running = False

    def _sit_out(self, position: int, items: PassItems, start: int | None, source: LoopSource) -> int:
        """Pass the next stride without the script if this process is behind, and may; return its number of items."""
        stride = self._stride
        if self._sitting_out is None or stride is None:
            return 0
        # With accumulation, the first stride of a pass may be incomplete.
        is_ordinary = position > stride.items or (position > 0 and self._clock.made == 1)
        is_ordinary &= items.length is None or position + stride.items < items.length
        is_ordinary &= all(self._list_distances(stride, position, start, source, shortest_period=_RARE))
        if not self._sitting_out.is_due(is_ordinary):
            return 0
        if isinstance(items, Items):
            for offset in range(stride.items):
                items.pass_over(position + offset)
        self._sitting_out.sit_out()
        self._schedulers.call(self._regular_calls)
        self.report.sit_out()
        return stride.items

    def _require_latest(self, number: int) -> None:
        if self._clock.passes != number:
            raise QuorateError(
                "two passes of `quorate.split_work` run at once, but the run has one clock",
                "wrap only the innermost loop that makes the steps; not the epochs, a second loader or a validation",
            )

    def _repeat_calls(self, before: Sequence[int], skipped: int) -> None:
        """Call each scheduler for skipped strides as the script has in the last one, given its position before that.

        A single call may be a rare one, so it is repeated only when the next stride has one, too.
        """
        calls = [now - then for now, then in zip(self._schedulers.get_positions(), before, strict=True)]
        regular = [max(0, min(each)) for each in zip(calls, self._last_calls, strict=True)]
        self._schedulers.call([count * (skipped + owed) for count, owed in zip(regular, self._owed, strict=True)])
        self._owed = [0 if each else skipped for each in regular]
        self._last_calls = calls
        self._regular_calls = regular
        self._follows_scheduler |= any(regular)

    def _count_skipped(
        self, stride: Stride, position: int, items: PassItems, start: int | None, source: LoopSource
    ) -> int:
        """Return how many strides to skip from a position on."""
        clock = self._clock
        if stride != self._stride:  # the first one of a pass may be incomplete
            return 0
        limits = [clock.count_skippable() // stride.steps, (items.last_reachable - position) // stride.items]
        return max(0, min(limits + self._list_distances(stride, position, start, source, SHORTEST_PERIOD)))

    def _list_distances(
        self, stride: Stride, position: int, start: int | None, source: LoopSource, shortest_period: float
    ) -> list[int]:
        """Return the strides from a position to the run's last one, and to each stop that is not too frequent."""
        clock = self._clock
        limits = []
        if self._length is not None and clock.time < self._length:
            limits.append((self._length - clock.time - 1) // stride.steps)
        for stop in () if clock.is_behind else source.stops:
            count, size = clock.time + 1, stride.steps
            if stop.counter == INDEX:
                count, size = (start or 0) + position, stride.items
            distance = stop.count_before(count)
            is_frequent = 0 < stop.period < shortest_period * size
            if stop.counter != OWN and distance is not None and not is_frequent:
                limits.append(distance // size)
        return limits

    def _skip(self, count: int, stride: Stride) -> None:
        clock = self._clock
        self.report.end_steps(stride.steps, count * stride.steps)
        clock.skip(count * stride.steps, _MOST_CREDIT * stride.steps * clock.gain)

    def _forecast(self, stride: Stride, position: int, items: PassItems) -> None:
        if self._length is not None:
            self.report.forecast(self._length - self._clock.time, "the run ends")
        elif items.length is None:
            self.report.forecast(None, "")
        elif isinstance(items, Counts):
            self.report.forecast((items.length - position) * stride.steps // stride.items, "the range ends")
        else:
            self.report.forecast(items.length * stride.steps // stride.items, "each pass ends")

    def warn(self, text: str) -> None:
        """Warn once."""
        if text not in self._warned:
            self._warned.add(text)
            self._transport.warn(text)

    def _check_script(self, stride: Stride, source: LoopSource, has_count: bool) -> None:
        """Say in the first steps what of the script does not follow the clock."""
        if stride == self._stride and source not in self._checked:
            self._checked = [source]
            self._check_source(stride, source)
        if len(self._rates) == _WATCHED:
            return
        self._rates.append(read_rates(self._script.optimizers))
        may_follow = self._follows_scheduler or self._clock.was_read or (has_count and not source.has_own_counter)
        if len(set(self._rates)) > _WATCHED // 2 and not may_follow:
            self.warn(
                "the script changes its learning rate by a counter of its own, which misses the steps that"
                f" `split_work` skips, so the schedule will not finish; {_REMEDY}, or use a scheduler of PyTorch"
            )

    def _check_source(self, stride: Stride, source: LoopSource) -> None:
        for stop in source.stops:
            size = stride.items if stop.counter in (INDEX, OWN) else stride.steps
            if stop.counter == OWN and (stop.period or stop.at) > size:  # not accumulation, nor the first step
                self.warn(f"{stop.line} counts only this worker's iterations, which are fewer now; {_REMEDY}")
            elif size < stop.period < SHORTEST_PERIOD * size:
                self.warn(f"{stop.line} is skipped at times; periods of {SHORTEST_PERIOD} steps or more never are")
        for line in source.unknown:
            self.warn(f"{line} may miss counts that `split_work` skips; write it as `step % period == 0`")
        if source.divided_batch:
            self.warn(
                f"if {source.divided_batch} divides the work already, `split_work` does so again, and the model gets"
                " too few samples; leave out that division"
            )
        if source.limit:
            self.warn(f"{source.limit} counts only this worker's iterations, which are fewer now; {_REMEDY}")
        if source.wrong_mean:
            self.warn(
                f"{source.wrong_mean} is too small, since this worker gets fewer batches than that; count"
                " what the loop adds up, and divide by that"
            )

    def _check_end(self, position: int, length: int | None, steps: int) -> None:
        if position > (self._stride.items if self._stride else 1) and not steps:
            self.warn("a pass of `quorate.split_work` has made no step; a validation needs its loader as it is")
        elif length is not None and position < length:
            self.warn(
                f"the iterator has run out after the work of {position} of its {length} items, since the workers need"
                " more items than one machine; give `quorate.split_work` a loader or a list, which can begin again"
            )
