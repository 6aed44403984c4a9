"""Deals out the items of an iterable that can only be read in its order: each process reads all, and keeps its own."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from itertools import chain, islice
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader

from quorate.core.prng import Rand
from quorate.loops.script.clock import Place
from quorate.loops.script.frames import is_unused_generator
from quorate.loops.script.hooks import replace_attributes
from quorate.loops.script.values import copy_value, list_leaves
from quorate.loops.work.common_draws import draw_in_common, find_generators, seed_generators
from quorate.loops.work.loaders import keeps_position
from quorate.programs.rounds.messages import Cursor

_ASSUMED_WORKERS = 8  # of a federation that has not said how many it has
_MOST_KEPT = 1 << 28  # bytes of a worker's own items of an iterator
_NOTHING = object()

Marks = deque[Cursor]
"""The cursors after the items that were dealt, but have not trained yet, since a loader reads ahead."""


def can_be_read_again(iterable: Any) -> bool:
    """Return whether a further pass over an iterable takes nothing from the script's own."""
    return not isinstance(iterable, Iterator) and not keeps_position(iterable)


def begin_lap(iterable: Iterable[Any], seed: int) -> Iterator[Any]:
    """Return an iterator for which the iterable's own random generators have the same seeds on all processes."""
    seed_generators(find_generators(iterable), seed)
    return _begin_in_order(iterable)


def _begin_in_order(iterable: Iterable[Any]) -> Iterator[Any]:
    """Return an iterator; a loader's processes deliver in turn, since the workers tell batches apart by position."""
    with replace_attributes(iterable, in_order=True) if isinstance(iterable, DataLoader) else nullcontext():
        return iter(iterable)


class Begun:
    """An iterable whose first pass continues an iterator, which may have been looked into."""

    def __init__(self, iterable: Iterable[Any], iterator: Iterator[Any] | None = None) -> None:
        self.iterable = iterable
        self._iterator = iterator
        self._items: list[Any] = []
        self.is_new_generator = is_unused_generator(iterable)
        """Whether the iterable is a generator that had not run before the pass."""

    def peek(self, count: int, seed: int) -> list[Any]:
        """Return the first items, as any process reads them with a seed; they stay in the pass."""
        with draw_in_common() as reseed:
            reseed(seed)
            self._iterator = self.begin(seed)
            self._items = list(islice(self._iterator, count))
        return self._items

    def exhaust(self, most: int, seed: int) -> None:
        """Leave an iterator at its end, as one machine's loop would. One that resets itself may be in a later lap."""
        if isinstance(self.iterable, Iterator):
            with draw_in_common() as reseed:
                reseed(seed)
                deque(islice(self.iterable, most + 1), maxlen=0)

    def forget(self) -> None:
        """Let the first pass begin anew."""
        self._iterator = None
        self._items = []

    def begin(self, seed: int) -> Iterator[Any]:
        """Return the iterator of the first pass. A loaded state has set the generators of a loader that keeps one."""
        if self._iterator is None and not keeps_position(self.iterable):
            return begin_lap(self.iterable, seed)
        return self.resume()

    def resume(self) -> Iterator[Any]:
        """Return the iterator of the first pass, without any seed."""
        if self._iterator is None:
            return _begin_in_order(self.iterable)
        items, self._items = self._items, []
        iterator, self._iterator = self._iterator, None
        return chain(iter(items), iterator)


class _OwnItems:
    """The items that a process has got from an iterator, which can't begin again, as long as they fit in memory."""

    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._bytes = 0

    def keep(self, item: Any) -> None:
        """Keep a copy, since the script may change its item."""
        if self._bytes <= _MOST_KEPT:
            item = copy_value(item)
            self._bytes += sum(map(_measure, list_leaves(item)))
            self._items.append(item)
        if self._bytes > _MOST_KEPT:
            self._items.clear()

    def __next__(self) -> Any:
        if not self._items:
            raise StopIteration
        self._items.rotate(-1)
        return copy_value(self._items[-1])


def _measure(leaf: Any) -> int:
    return leaf.numel() * leaf.element_size() if isinstance(leaf, Tensor) else sys.getsizeof(leaf)


class Stream:
    """Reads an item for each process, and keeps this one's. At the end, the iterable begins again.

    An iterator can't, so each process then goes through its own items again.

    Args:
        number: That of the pass.
        shares_first: Whether each process keeps the first item, and reads no other before it has trained.
    """

    def __init__(self, source: Begun, place: Place, number: int, marks: Marks, shares_first: bool = False) -> None:
        self._shared = int(shares_first)
        self._place = place
        self._number = number
        self._marks = marks
        self._began = 0 if place.share is None else place.share.clock.time
        self._iterable = source.iterable
        self._seed = Rand(place.seed).fold("stream", number).seed % (1 << 32)
        with draw_in_common() as reseed:
            reseed(self._seed)
            self._iterator = source.begin(self._seed)
        self._shift = 0
        self._own = _OwnItems() if isinstance(self._iterable, Iterator) else None
        self._ahead: dict[int, Any] = {}  # the items that `look_ahead` has read, by their positions
        self.count = 0
        self.length: int | None = None

    def __iter__(self) -> Stream:
        return self

    def __next__(self) -> Any:
        if self._own is None:
            return self._read_own()
        try:
            item = self._read_own()
        except StopIteration:
            return next(self._own)
        self._own.keep(item)
        return item

    def _read_own(self) -> Any:
        place = self._place
        start = None if place.share is None else place.share.find_start(self._number)
        turn, taken = start or (place.number + self._number, 0)
        is_known = place.is_known or (start is not None and place.size > 1)
        size = place.size if is_known else max(place.size, _ASSUMED_WORKERS)
        with draw_in_common() as reseed:
            if self.count < self._shared:
                return self._read(reseed)
            # A lost worker may have had some items.
            while self.count - self._shared < taken * size or (self.count - self._shared) % size:
                self._read(reseed)
            own = (turn + self._shift) % size
            kept = self._read(reseed)
            with suppress(StopIteration):  # if an iterator ends early, the remaining processes share its last item
                for each in range(1, size):
                    item = self._read(reseed)
                    if each <= own:
                        kept = item
        if place.share is not None:
            self._marks.append(Cursor(place.share.cursor.share, self._number, (self.count - self._shared) // size))
        return kept

    def look_ahead(self, end: int) -> None:
        """Read and keep the items before a position, so that all processes learn alike where the iterable ends."""
        with suppress(StopIteration), draw_in_common() as reseed:
            while self.count < min(end, self.length or end):
                position = self.count
                self._ahead[position] = self._read(reseed)
        self._shared = self.count

    def read_at(self, position: int) -> Any:
        """Return the item at a position of the first lap, or the next one if that has been passed."""
        self._ahead = {key: each for key, each in self._ahead.items() if key >= position}
        if position in self._ahead:
            return self._ahead.pop(position)
        with draw_in_common() as reseed:
            item = self._read(reseed)
            while self.count <= position:
                item = self._read(reseed)
        self._shared = self.count
        return item

    def catch_up(self) -> None:
        """Read on to the run's place, or to the end, so that a latecomer can skip there."""
        share = self._place.share
        if share is not None and share.clock.is_behind:
            with suppress(StopIteration), draw_in_common() as reseed:
                while self.length is None and self.count < share.clock.due - self._began:
                    self._read(reseed)

    def _read(self, reseed: Callable[[int], None]) -> Any:
        """Read an item with random numbers that depend on its count alone, so that all processes get the same."""
        reseed(self._seed + self.count + 1)
        item = next(self._iterator, _NOTHING)
        if item is _NOTHING:
            self.length = self.length or self.count
            self._shift += 1 + self.length  # so that it gets the neighbours of its last lap's items
            self._iterator = begin_lap(self._iterable, self._seed + self.count)
            item = next(self._iterator)
        self.count += 1
        return item
