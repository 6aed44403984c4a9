"""Deals the items of a loader or another iterable out to the workers.

Together, the workers need more items than one machine, so a pass has several laps over the data. The first lap is
dealt out in turn, and so is seen whole.
"""

from __future__ import annotations

import copy
import itertools
import random
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from quorate.core.global_generators import seed_all_temporarily
from quorate.core.prng import Rand
from quorate.loops.script._clock import Place
from quorate.loops.script._script_objects import _list_nested_samplers
from quorate.loops.script._seeds import list_seeds, use_seed
from quorate.programs._rounds.messages import Cursor

_LISTED = 1 << 24  # samples up to which the order of a whole lap is kept in memory
_ASSUMED_WORKERS = 8  # of a federation that has not said how many it has
_NOTHING = object()

_Marks = deque[Cursor]
"""The cursors after the items that were dealt, but have not trained yet, since a loader reads ahead."""


class PassItems(Protocol):
    """The items of one pass; see `Items`."""

    @property
    def length(self) -> int | None:
        """The number of items that one machine would get."""

    @property
    def last_reachable(self) -> int:
        """The furthest position at which the pass may go on."""

    def take(self, position: int) -> Any:
        """Return the next item."""


def find_length(iterable: Any) -> int | None:
    """Return an iterable's length, if it has one."""
    try:
        return len(iterable)
    except (TypeError, NotImplementedError):
        return None


def has_indices(iterable: Any) -> bool:
    """Return whether an iterable is a loader that can load any batch without those before it."""
    return isinstance(iterable, DataLoader) and not isinstance(iterable.dataset, IterableDataset)


def _read_lap(source: Iterable[Any], place: Place, seed: int) -> list[Any]:
    """Return the entries of a sampler or a range, in the order that a seed gives them on any process."""
    own_seeds = () if place.share is None else list_seeds(_list_nested_samplers(source))  # which differ between workers
    with seed_all_temporarily(seed), use_seed(own_seeds, seed):
        return list(source)


def _deal_listed(source: Iterable[Any], place: Place, number: int, first_lap: int = 0) -> Iterator[Any]:
    """Yield this process's entries of the pass with a number, without end."""
    offset = (place.number + number) % place.size
    for lap in itertools.count(first_lap):
        seed = Rand(place.seed).fold("lap", number, lap, -1 if place.is_known else place.number).seed % (1 << 32)
        entries = _read_lap(source, place, seed)
        if not entries:
            return
        # A lap that is not finished must not always lack the same entries.
        if lap or not place.is_known:
            random.Random(seed).shuffle(entries)
        yield from entries[offset :: place.size]
        if not lap:
            yield from _take_over(entries, place, number)
        offset = (offset - len(entries)) % place.size


def _deal_share(source: Iterable[Any], place: Place, number: int, marks: _Marks) -> Iterator[Any]:
    """Yield the rest of this process's share, which may change at any time, and otherwise entries of later laps."""
    share = place.share
    assert share is not None
    seed = Rand(place.seed).fold("lap", number, 0, -1).seed % (1 << 32)
    entries = _read_lap(source, place, seed)
    if place.size == 1:  # further workers end the pass before the share
        random.Random(seed).shuffle(entries)
    later = _deal_listed(source, place, number, first_lap=1)
    dealt = None
    while entries:
        if dealt != share.cursor.share:
            dealt = share.cursor.share
            start = share.find_start(number)
            turn, taken = start or (0, 0)
            own = [] if start is None else entries[turn % place.size :: place.size]
        taken += 1
        marks.append(Cursor(dealt, number, min(taken, len(own)), taken >= len(own)))
        yield own[taken - 1] if taken <= len(own) else next(later)


def _deal(source: Iterable[Any], place: Place, number: int, marks: _Marks) -> Iterator[Any]:
    if place.share is None:
        return _deal_listed(source, place, number)
    return _deal_share(source, place, number, marks)


def _take_over(entries: list[Any], place: Place, number: int) -> list[Any]:
    """Return this process's part of the entries of a first lap that slow processes won't reach."""
    speeds = place.get_speeds()
    if place.number in speeds:
        return []
    fast = [each for each in range(place.size) if each not in speeds]
    mean = (len(fast) + sum(speeds.values())) / place.size
    left = []
    for slow, speed in speeds.items():
        theirs = entries[(slow + number) % place.size :: place.size]
        left += theirs[int(len(theirs) * speed / mean) :]
    return left[fast.index(place.number) :: len(fast)] if left else []


class _Stream:
    """Reads an item for each process, and keeps this one's; the iterable begins again at its end."""

    def __init__(self, iterable: Iterable[Any], place: Place, number: int, marks: _Marks) -> None:
        self._place = place
        self._number = number
        self._marks = marks
        self._began = 0 if place.share is None else place.share.clock.time
        self._iterable = iterable
        self._iterator = iter(iterable)
        self._shift = 0
        self.count = 0
        self.length: int | None = None

    def __iter__(self) -> _Stream:
        return self

    def __next__(self) -> Any:
        place = self._place
        start = None if place.share is None else place.share.find_start(self._number)
        turn, taken = start or (place.number + self._number, 0)
        is_known = place.is_known or (start is not None and place.size > 1)
        size = place.size if is_known else max(place.size, _ASSUMED_WORKERS)
        while self.count < taken * size or self.count % size:  # which a lost worker has had
            self._read()
        own = (turn + self._shift) % size
        kept = None
        for each in range(size):
            item = self._read()
            if each == own:
                kept = item
        if place.share is not None:
            self._marks.append(Cursor(place.share.cursor.share, self._number, self.count // size))
        return kept

    def catch_up(self) -> None:
        """Read on to the run's place, or to the end, so that a latecomer can skip there."""
        share = self._place.share
        if share is not None and share.clock.is_behind:
            with suppress(StopIteration):
                while self.length is None and self.count < share.clock.due - self._began:
                    self._read()

    def _read(self) -> Any:
        item = next(self._iterator, _NOTHING)
        if item is _NOTHING:
            self.length = self.length or self.count
            self._shift += 1 + self.length  # so that it gets the neighbours of its last lap's items
            self._iterator = iter(self._iterable)
            item = next(self._iterator)
        self.count += 1
        return item


class _Order:
    """The sampler of a loader's copy."""

    entries: Iterator[Any]
    length = 0

    def __iter__(self) -> Iterator[Any]:
        return self.entries

    def __len__(self) -> int:
        return self.length


_COPIES: WeakKeyDictionary[DataLoader[Any], tuple[DataLoader[Any], _Order]] = WeakKeyDictionary()


def _load_own_batches(loader: DataLoader[Any], length: int, place: Place, number: int, marks: _Marks) -> Iterator[Any]:
    """Return an iterator of a loader's copy that loads only this process's batches."""
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    sampler = getattr(loader, name)
    if loader not in _COPIES or not loader.persistent_workers:
        _COPIES[loader] = (copy.copy(loader), _Order())
        vars(_COPIES[loader][0]).update({name: _COPIES[loader][1], "_iterator": None})  # it refuses `setattr`
    own, order = _COPIES[loader]
    order.length = length
    if length * (loader.batch_size or 1) <= _LISTED:
        order.entries = _deal(sampler, place, number, marks)
    else:
        order.entries = _Stream(sampler, place, number, marks)
    return iter(own)


class Items:
    """This process's items of one pass.

    Args:
        number: That of the pass.
    """

    def __init__(self, iterable: Any, place: Place, number: int) -> None:
        self._length = find_length(iterable)
        self._place = place
        self._taken = 0
        self._marks: _Marks = deque()
        self._stream: _Stream | None = None
        self._iterator: Iterator[Any]
        if has_indices(iterable) and self._length is not None:
            self._iterator = _load_own_batches(iterable, self._length, place, number, self._marks)
        elif isinstance(iterable, Sequence | Tensor | np.ndarray):
            self._iterator = map(iterable.__getitem__, _deal(range(len(iterable)), place, number, self._marks))
        else:
            self._stream = _Stream(iterable, place, number, self._marks)
            self._iterator = self._stream

    @property
    def length(self) -> int | None:
        """The number of items that one machine would get; None until it is known."""
        if self._length is None and self._stream is not None:
            return self._stream.length
        return self._length

    @property
    def last_reachable(self) -> int:
        """The furthest position at which the pass may go on. Its last item is never skipped, nor an unseen one."""
        if self.length is None:
            assert self._stream is not None
            return self._stream.count - 1
        if self._place.is_fixed:
            return min(self.length - 1, self._taken * self._place.size)
        return self.length - 1

    def take(self, position: int) -> Any:
        """Return the next item, which stands for one machine's at a position; raise `StopIteration` at the end."""
        if position == self.length:
            raise StopIteration
        item = next(self._iterator)
        self._taken += 1
        if self._place.share is not None and self._marks:
            self._place.share.advance(self._marks.popleft())
        if self._stream is not None and self.length is None:
            self._stream.catch_up()
        if position == self.length:  # which has just become known
            raise StopIteration
        return item

    def pass_over(self, position: int) -> None:
        """Count an item as the other processes do, but keep it for later; only a stream must read on with them."""
        if self._stream is None:
            self._taken += 1
        else:
            self.take(position)


class Counts:
    """The numbers of a range of steps, which are the same for all workers; see `Items`."""

    def __init__(self, start: int, length: int | None) -> None:
        self._start = start
        self.length = length
        self.last_reachable = 1 << 62 if length is None else length - 1

    def take(self, position: int) -> int:
        """Return the number at a position; raise `StopIteration` at the end."""
        if position == self.length:
            raise StopIteration
        return self._start + position
