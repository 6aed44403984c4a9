"""Calls a script's schedulers for the steps that a latecomer skips, as often as the script does in each step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from quorate.loops.script.schedulers import Schedulers, can_be_called


class RepeatedCalls:
    """Counts the calls of PyTorch's schedulers from one step to the next, which is a *stride*."""

    def __init__(self, schedulers: Iterable[Any]) -> None:
        self.schedulers = list({id(each): each for each in schedulers if can_be_called(each)}.values())
        """One that another one holds comes after that."""
        held = {id(part) for each in self.schedulers for part in vars(each).values()}
        self.schedulers.sort(key=lambda each: id(each) in held)
        self._positions: list[int] = []
        self._last: Counter[int] = Counter()  # all of these count by the schedulers' ids
        self._regular: Counter[int] = Counter()
        self._owed: dict[int, int] = {}  # the strides that were skipped since a first call
        self.follows_scheduler = False
        """Whether any scheduler has been called in each step."""

    def begin_stride(self) -> None:
        """Begin to count."""
        self._positions = Schedulers(self.schedulers).get_positions()

    def end_stride(self, skipped: int) -> None:
        """Repeat the calls since `begin_stride` for some skipped strides, once two strides in a row have had them."""
        pairs = zip(self.schedulers, self._positions, Schedulers(self.schedulers).get_positions(), strict=True)
        counts = Counter({id(scheduler): now - before for scheduler, before, now in pairs})
        self._regular = counts & self._last
        owed = self._owed
        self._owed = {key: owed.get(key, 0) + skipped for key in +counts if key not in self._regular}
        self._last = counts
        self._repeat({key: skipped + owed.get(key, 0) for key in self._regular})
        self.follows_scheduler |= bool(self._regular)

    def count_regular(self, scheduler: Any) -> int:
        """Return the calls of a scheduler that are repeated for a skipped stride."""
        return self._regular[id(scheduler)]

    def expect(self, scheduler: Any, calls: int) -> None:
        """Learn that a scheduler is at its right place now, and its calls in each stride if these are known."""
        self._owed.pop(id(scheduler), None)
        if calls and can_be_called(scheduler):
            self._regular[id(scheduler)] = calls
            self._last[id(scheduler)] = calls

    def repeat(self, strides: int) -> None:
        """Make the regular calls of some strides."""
        self._repeat(dict.fromkeys(self._regular, strides))

    def _repeat(self, strides: dict[int, int]) -> None:
        for number in range(max(strides.values(), default=0)):
            positions = Schedulers(self.schedulers).get_positions()
            for scheduler, before in zip(self.schedulers, positions, strict=True):
                if number < strides.get(id(scheduler), 0):
                    alone = Schedulers([scheduler])  # a wrapper may have called it already
                    alone.call([before + self._regular[id(scheduler)] - alone.get_positions()[0]])
