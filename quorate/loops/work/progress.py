"""Lets an iterator of the script go on where one machine's would, after a pass of `split_work` has been left.

The workers need more items than one machine, so they would exhaust the iterator too soon. If its data are known, as for
`iter(loader)`, a pass therefore deals out those data, and a `Progress` stands for the iterator.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary

from quorate.loops.work.items import Counts, Items, PassItems
from quorate.loops.work.turns import Pick, shift_picks


class Progress:
    """One iteration over some data, which may take several passes. Between them, the script may read it directly.

    Args:
        has_iterator: Whether the script has called `iter` on the data, as `enumerate` does.
    """

    def __init__(self, data: Any, has_iterator: bool = False) -> None:
        self.data = data
        self.has_iterator = has_iterator
        self.done = 0
        """The items that one machine would have had."""
        self._items: PassItems | None = None
        self._undivided: Iterator[Any] | None = None

    def __iter__(self) -> Progress:
        return self

    def __next__(self) -> Any:
        if self._items is not None:
            return self._take(self.done)
        if self._undivided is None:
            self._undivided = iter(self.data)
        item = next(self._undivided)
        self.done += 1
        return item

    def _take(self, position: int, picks: Iterator[Pick] | None = None) -> Any:
        items: Any = self._items
        try:
            item = items.take(position) if picks is None else items.take_in_order(position, picks)
        except StopIteration:
            self._items = Counts(0, self.done)  # which is at its end, too, and holds no loader's processes
            raise
        self.done = position + 1
        return item

    def resume_undivided(self, begin: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return the remaining items for a pass that takes them all; `begin` is called if there have been none."""
        if self._items is None and self._undivided is None:
            self._undivided = begin()
        return self

    def resume(self, begin: Callable[[], PassItems]) -> PassItems:
        """Return the remaining items for a pass that divides them; `begin` is called for the first such pass."""
        if self._items is None:
            self._items = begin()
            self._undivided = None
        return Rest(self._items, self)


class Rest:
    """The `PassItems` that follow those that a whole iteration has had."""

    def __init__(self, whole: PassItems, progress: Progress) -> None:
        self._whole = whole
        self._progress = progress
        self._done = progress.done
        self._take = progress._take
        self.are_counts = whole.are_counts

    @property
    def length(self) -> int | None:
        """See `Items.length`."""
        length = self._whole.length
        return None if length is None else length - self._done

    @property
    def last_reachable(self) -> int:
        """See `Items.last_reachable`."""
        return self._whole.last_reachable - self._done

    def take(self, position: int) -> Any:
        """See `Items.take`."""
        return self._take(self._done + position)

    def reach(self, position: int) -> None:
        """See `PassItems`."""
        self._whole.reach(self._done + position)
        self._progress.done = self._done + position + 1

    @property
    def has_order(self) -> bool:
        """See `OrderedItems`, also for the next methods."""
        return isinstance(self._whole, Items) and self._whole.has_order

    def take_in_order(self, position: int, picks: Iterator[Pick]) -> Any:
        """Pass it on."""
        return self._take(self._done + position, shift_picks(picks, self._done))

    def look_ahead(self, end: int) -> None:
        """Pass it on."""
        if isinstance(self._whole, Items):
            self._whole.look_ahead(self._done + end)

    def count_rows(self, position: int) -> int:
        """Pass it on."""
        return self._whole.count_rows(self._done + position) if isinstance(self._whole, Items) else 0

    def cut(self, rows: int) -> None:
        """Pass it on."""
        if isinstance(self._whole, Items):
            self._whole.cut(rows)

    def pass_over(self, position: int) -> None:
        """See `Items.pass_over`."""
        if isinstance(self._whole, Items):
            self._whole.pass_over(self._done + position)


class ByIterator:
    """Keeps a value for each of the script's iterators, for as long as the script has that iterator."""

    def __init__(self) -> None:
        self._weak: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
        self._strong: list[tuple[Any, Any]] = []  # for built-in iterators, which allow no weak reference

    def get(self, iterator: Any) -> Any:
        """Return an iterator's value, or None."""
        if type(iterator).__weakrefoffset__:
            return self._weak.get(iterator)
        return next((value for each, value in self._strong if each is iterator), None)

    def set(self, iterator: Any, value: Any) -> None:
        """Give an iterator a value, which must not refer to it."""
        if type(iterator).__weakrefoffset__:
            self._weak[iterator] = value
        else:
            self._strong = [each for each in self._strong if each[0] is not iterator]
            self._strong.append((iterator, value))

    def forget_unused(self) -> None:
        """Drop the iterators that nobody else has."""
        self._strong = [each for each in self._strong if sys.getrefcount(each[0]) > 2]  # the entry, and the argument


def advance(iterator: Iterator[Any], count: int) -> None:
    """Drop the next items of an iterator."""
    next(islice(iterator, count, count), None)
