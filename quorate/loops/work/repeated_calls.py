"""Calls a script's schedulers and averaged models for the steps that it skips, as often as it does in each step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from contextlib import ExitStack, nullcontext
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from quorate.loops.script.schedulers import Schedulers, can_be_called
from quorate.loops.source.reachable import read_attributes
from quorate.loops.source.search import is_or_wraps
from quorate.loops.work.recorder import Call, Recorder


def is_scheduler(candidate: Any, optimizers: Sequence[Optimizer]) -> bool:
    """Return whether an object may set the rates of some optimizers. One that also holds a model is a trainer."""
    if issubclass(type(candidate), Optimizer | nn.Module):  # `isinstance` could run the code of any object
        return False
    parts = read_attributes(candidate).values()
    held = [each for each in parts if issubclass(type(each), Optimizer)]
    holds_optimizer = any(is_or_wraps(each, optimizer) for each in held for optimizer in optimizers)
    return holds_optimizer and not any(issubclass(type(each), nn.Module) for each in parts)


class RepeatedCalls:
    """Counts the calls from one step to the next, which is a *stride*.

    A scheduler of PyTorch counts its own calls. Those of other objects need a `Recorder`.
    """

    def __init__(self, schedulers: Iterable[Any]) -> None:
        self.schedulers: list[Any] = []
        """Those of PyTorch; one that another one holds comes after that."""
        self._others: list[Any] = []
        self.recorder: Recorder | None = None
        self._positions: list[int] = []
        self._calls: dict[Hashable, Call] = {}  # which keep their arguments alive, and so their keys unique
        self._last: Counter[Hashable] = Counter()
        self._regular: Counter[Hashable] = Counter()
        self._owed: dict[Hashable, int] = {}  # the strides that were skipped since a first call
        self._before_item: Counter[Hashable] = Counter()
        self._of_item: Counter[Hashable] | None = None  # the calls of each micro-batch that makes no step
        self._item_calls: dict[Hashable, Call] = {}
        self.follows_scheduler = False
        """Whether any scheduler has been called in each step."""
        self.add(schedulers)

    def start_recording(self, recorder: Recorder) -> None:
        """Also follow averaged models, and schedulers of other classes."""
        self.recorder = recorder
        for each in self._others:
            recorder.watch(each)

    def add(self, schedulers: Iterable[Any]) -> None:
        """Follow further schedulers, from the next stride on."""
        for each in schedulers:
            known = self.schedulers if can_be_called(each) else self._others
            if not any(each is other for other in known):
                known.append(each)
            if self.recorder is not None and not can_be_called(each):
                self.recorder.watch(each)
        held = {id(part) for each in self.schedulers for part in vars(each).values()}
        self.schedulers.sort(key=lambda each: id(each) in held)

    def begin_stride(self) -> None:
        """Begin to count."""
        self._positions = Schedulers(self.schedulers).get_positions()
        if self.recorder is not None:
            self.recorder.calls.clear()

    def _count_calls(self) -> Counter[Hashable]:
        """Return the calls since `begin_stride`, and keep those that can be repeated."""
        counts: Counter[Hashable] = Counter()
        positions = Schedulers(self.schedulers).get_positions()
        for scheduler, before, now in zip(self.schedulers, self._positions, positions, strict=True):
            counts[id(scheduler)] = now - before
        calls = [] if self.recorder is None else self.recorder.calls
        counts.update(each.key for each in calls)
        self._calls = {each.key: each for each in calls}
        return counts

    def end_micro_batch(self, is_first: bool) -> None:
        """Learn the calls of each iteration from one that has made no step; `is_first` of its stride."""
        counts = self._count_calls()
        own = counts if is_first else counts - self._before_item
        self._of_item = +own if is_first or self._of_item is None else own & self._of_item
        self._before_item = counts
        self._item_calls = self._calls

    def repeat_micro_batches(self, count: int) -> None:
        """Make those calls for some iterations of the present stride that are skipped."""
        if not self._of_item or count <= 0:
            return
        calls = [call for key, call in self._item_calls.items() for _ in range(self._of_item[key])]
        with nullcontext() if self.recorder is None else self.recorder.pause():
            for _ in range(count):
                self._repeat_once(self._of_item, self._item_calls)
        if self.recorder is not None:
            self.recorder.calls += calls * count

    def end_stride(self, skipped: int, is_ordinary: bool) -> None:
        """Repeat the calls since `begin_stride` for some skipped strides.

        A call may be a rare one. So it is repeated only once two strides in a row have had it, the second of which
        meets none of the script's conditions.
        """
        counts = self._count_calls()
        regular = counts & self._last
        self._regular = regular if is_ordinary else regular & self._regular
        owed = self._owed
        self._owed = {key: owed.get(key, 0) + skipped for key in +counts if key not in self._regular}
        self._last = counts
        self._repeat({key: skipped + owed.get(key, 0) for key in self._regular})
        owners = [self._calls[key].args[0] if key in self._calls else None for key in self._regular]
        self.follows_scheduler |= any(not isinstance(each, AveragedModel) for each in owners)

    def count_regular(self, scheduler: Any) -> int:
        """Return the calls of one of PyTorch's schedulers that are repeated for a skipped stride."""
        return self._regular[id(scheduler)]

    def expect(self, scheduler: Any, calls: int) -> None:
        """Learn that a scheduler is at its right place now, and its calls in each stride if these are known."""
        self._owed.pop(id(scheduler), None)
        if calls and can_be_called(scheduler):
            self._regular[id(scheduler)] = calls
            self._last[id(scheduler)] = calls

    def advances(self, owner: Any, attribute: str) -> bool:
        """Return whether a number of an object follows the clock, since a call that changes it is repeated."""
        calls = [call for key, call in self._calls.items() if key in self._regular]
        return any(each.args[0] is owner and attribute in each.changed for each in calls)

    def repeat(self, strides: int) -> None:
        """Make the regular calls of some strides."""
        self._repeat(dict.fromkeys(self._regular, strides))

    def _repeat(self, strides: dict[Hashable, int]) -> None:
        with nullcontext() if self.recorder is None else self.recorder.pause():
            for number in range(max(strides.values(), default=0)):
                self._repeat_once(
                    {key: self._regular[key] for key, count in strides.items() if number < count}, self._calls
                )

    def _repeat_once(self, counts: dict[Hashable, int], known: dict[Hashable, Call]) -> None:
        positions = Schedulers(self.schedulers).get_positions()
        calls = [call for key, call in known.items() for _ in range(counts.get(key, 0))]
        for call in calls:
            if not call.is_context:
                call.repeat()
        with ExitStack() as stack:
            for call in calls:
                if call.is_context:
                    stack.enter_context(call.repeat())
            # A wrapper may have called a scheduler already.
            for scheduler, before in zip(self.schedulers, positions, strict=True):
                alone = Schedulers([scheduler])
                alone.call([before + counts.get(id(scheduler), 0) - alone.get_positions()[0]])
