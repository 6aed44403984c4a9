"""Deals the items of a loader or another iterable out to the workers.

Together, the workers need more items than one machine, so a pass has several laps over the data. The first lap is
dealt out in turn, and so is seen whole.
"""

from __future__ import annotations

import itertools
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

import numpy as np
from torch import Tensor

from quorate.core.prng import Rand
from quorate.loops.script.clock import Place
from quorate.loops.script.same_data import is_split
from quorate.loops.script.script_objects import _list_nested_samplers, find_length
from quorate.loops.script.seeds import list_seeds
from quorate.loops.work.common_draws import draw_in_common, find_generators
from quorate.loops.work.in_order import PickedBatches, read_own_lap
from quorate.loops.work.loaders import get_sampler, has_indices, load_in_order
from quorate.loops.work.streams import Begun, Marks, Stream
from quorate.loops.work.turns import Pick
from quorate.programs.rounds.messages import Cursor

_LISTED = 1 << 24  # samples up to which the order of a whole lap is kept in memory


class PassItems(Protocol):
    """The items of one pass; see `Items`."""

    @property
    def length(self) -> int | None:
        """The number of items that one machine would get."""

    @property
    def last_reachable(self) -> int:
        """The furthest position at which the pass may go on."""

    @property
    def are_counts(self) -> bool:
        """Whether the items only count the iterations, so that a repeat gets its own."""

    def take(self, position: int) -> Any:
        """Return the next item."""

    def reach(self, position: int) -> None:
        """Note that the script repeats an item at a position."""


@runtime_checkable
class OrderedItems(PassItems, Protocol):
    """Items of which a process may also take one machine's own; see `Items`."""

    @property
    def has_order(self) -> bool:
        """Whether it may; a wrapper has the methods below even if its items don't."""

    def take_in_order(self, position: int, picks: Iterator[Pick]) -> Any:
        """Return the first pick's item in place of the one at a position; the other picks are expected next."""

    def look_ahead(self, end: int) -> None:
        """Find out whether the pass ends before a position."""

    def count_rows(self, position: int) -> int:
        """Return the rows of one machine's batch at a position; 0 if batches can't be cut."""

    def cut(self, rows: int) -> None:
        """Let `take` return batches with a number of rows; 0 for the loader's own."""


def is_sequence(iterable: Any) -> bool:
    """Return whether an iterable's items have indices."""
    return isinstance(iterable, Sequence | Tensor | np.ndarray)


def read_lap(source: Iterable[Any], seed: int, most: int | None = None) -> list[Any]:
    """Return the entries of a sampler or a range, in the order that a seed gives them on any process."""
    numbers = [each for each in list_seeds(_list_nested_samplers(source)) if isinstance(each, tuple)]
    with draw_in_common([*numbers, *find_generators(source)]) as reseed:
        reseed(seed)
        return list(itertools.islice(source, most))


def _find_lap_seed(place: Place, number: int, lap: int, owner: int = -1) -> int:
    return Rand(place.seed).fold("lap", number, lap, owner).seed % (1 << 32)


def _deal_consecutive(length: int, place: Place, number: int) -> Iterator[int]:
    """Yield indices one after the other, as a recurrent model's state needs; the processes begin equally far apart."""
    first = (place.number + number) % place.size * length // place.size
    return itertools.islice(itertools.cycle(range(length)), first, None)


def _deal_listed(
    source: Iterable[Any], place: Place, number: int, first_lap: int = 0, rest: list[Any] | None = None
) -> Iterator[Any]:
    """Yield this process's entries of the pass with a number, without end; `rest` is what is left of the first lap."""
    offset = (place.number + number) % place.size
    for lap in itertools.count(first_lap):
        seed = _find_lap_seed(place, number, lap, -1 if place.is_known else place.number)
        entries = rest if rest and not lap else read_lap(source, seed)
        if not entries:
            return
        # A lap that is not finished must not always lack the same entries.
        if lap or not place.is_known:
            random.Random(seed).shuffle(entries)
        yield from entries[offset :: place.size]
        if not lap:
            yield from _take_over(entries, place, number)
        offset = (offset - len(entries)) % place.size


def _deal_share(source: Iterable[Any], place: Place, number: int, marks: Marks) -> Iterator[Any]:
    """Yield the rest of this process's share, which may change at any time, and otherwise entries of later laps."""
    share = place.share
    assert share is not None
    seed = _find_lap_seed(place, number, 0)
    entries = read_lap(source, seed)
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


def _deal(source: Iterable[Any], place: Place, number: int, marks: Marks, rest: list[Any] | None) -> Iterator[Any]:
    if place.share is None:
        return _deal_listed(source, place, number, rest=rest)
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


def _cut_entries(entries: Iterator[Any], rows: int) -> Iterator[list[Any]]:
    """Yield the indices of some batches in batches of another size."""
    indices = itertools.chain.from_iterable(entries)
    while batch := list(itertools.islice(indices, rows)):
        yield batch


class Items:
    """This process's items of one pass.

    Args:
        iterable: Any iterable, or a `Begun`.
        number: That of the pass.
        cursor: The last argument of `on_take` in an earlier run, if the iterable continues from there.
        on_take: Takes the items of one machine that are done, those that were read, and their number if it is known.
        keeps_order: Whether a loader's own generators give the order of `take_in_order`, as they would on one machine.
    """

    has_order = True
    are_counts = False

    def __init__(
        self,
        iterable: Any,
        place: Place,
        number: int,
        cursor: Sequence[int] = (),
        on_take: Callable[[list[int]], None] | None = None,
        keeps_order: bool = False,
    ) -> None:
        source = iterable if isinstance(iterable, Begun) else Begun(iterable)
        iterable = source.iterable
        if place.shard and not is_split(iterable):  # a sampler that divides the data needs one order on all shards
            place = place._replace(seed=Rand(place.seed).fold("shard", place.shard).seed % (1 << 32))
            keeps_order = False
        self._length = find_length(iterable)
        self._place = place
        self._on_take = on_take
        self._iterable = iterable
        self._number = number
        self._keeps_order = keeps_order
        self._taken = 0.0  # the items that were dealt to this process; a cut one counts by its rows
        self._ordered = 0  # the position up to which the processes have taken one machine's items together
        self._rows = 0
        self._done = 0  # before this object's first item
        self._marks: Marks = deque()
        self._stream: Stream | None = None
        self._lap: list[Any] | None = None
        self._picked: PickedBatches | None = None
        self._entries: Iterator[Any] | None = None
        self._iterator: Iterator[Any] | None = None
        self.shares_first = source.is_new_generator
        """Whether all processes get the first item; a generator may fail if it goes on before the body has run."""
        self._is_loader = has_indices(iterable)
        if isinstance(iterable, range) and iterable.step > 1 and place.is_fixed:
            self._iterator = map(iterable.__getitem__, _deal_consecutive(len(iterable), place, number))
            self.has_order = False  # each process must keep to its own text
        elif not self._is_loader and not is_sequence(iterable):
            self._stream = Stream(source, place, number, self._marks, self.shares_first)
            self._iterator = self._stream
            if cursor:
                self._done, self._stream.count, length = cursor
                self._stream.length = length or None

    @property
    def length(self) -> int | None:
        """The number of items that one machine would get; None until it is known."""
        length = self._length
        read = None if self._stream is None else self._stream.length
        # The length of a loader's iterator includes the batches that it has given already.
        if length is None or (read is not None and isinstance(self._iterable, Iterator)):
            length = read
        return None if length is None else length - self._done

    @property
    def last_reachable(self) -> int:
        """The furthest position at which the pass may go on. Its last item is never skipped, nor an unseen one."""
        if self.length is None:
            assert self._stream is not None
            return self._stream.count - self._done - 1
        if self._place.is_fixed:
            return min(self.length - 1, self._ordered + int(self._taken * self._place.size))
        return self.length - 1

    def take(self, position: int) -> Any:
        """Return the next item, which stands for one machine's at a position; raise `StopIteration` at the end."""
        if self._has_ended(position):
            raise StopIteration
        if self._iterator is None:
            self._iterator = self._begin_dealing()
        item = next(self._iterator)
        self._taken += self._rows / self.count_rows(0) if self._rows else 1
        if self._place.share is not None and self._marks:
            self._place.share.advance(self._marks.popleft())
        if self._stream is not None and self.length is None:
            self._stream.catch_up()
        return self._hand_out(position, item)

    def _hand_out(self, position: int, item: Any) -> Any:
        if self._has_ended(position):  # which has just become known
            raise StopIteration
        if self._stream is not None and self._on_take is not None:
            self._on_take([self._done + position + 1, self._stream.count, self._stream.length or 0])
        return item

    def reach(self, position: int) -> None:
        """See `PassItems`."""
        if not self._taken:
            self._ordered = position + 1
        self._hand_out(position, None)

    def _get_source(self) -> Iterable[Any]:
        """Return what gives the index of each item, or those of its rows."""
        return get_sampler(self._iterable) if self._is_loader else range(len(self._iterable))

    @property
    def _is_listed(self) -> bool:
        return not self._is_loader or len(self._iterable) * (self._iterable.batch_size or 1) <= _LISTED

    @property
    def _loader_seed(self) -> int:
        place = self._place
        return Rand(place.seed).fold("loader", self._number, place.number + place.shard * place.size).seed % (1 << 32)

    def _begin_dealing(self) -> Iterator[Any]:
        """Return an iterator that loads only this process's items."""
        self._picked = None
        if self._entries is None and self._is_listed:
            rest = self._lap and self._lap[self._ordered :]
            self._entries = _deal(self._get_source(), self._place, self._number, self._marks, rest)
        elif self._entries is None:
            self._entries = Stream(Begun(self._get_source()), self._place, self._number, self._marks)
        if not self._is_loader:
            return map(self._iterable.__getitem__, self._entries)
        entries = _cut_entries(self._entries, self._rows) if self._rows else self._entries
        return load_in_order(self._iterable, entries, self._loader_seed + int(self._taken))

    def _read_first_lap(self) -> list[Any]:
        if self._lap is None:
            seed = _find_lap_seed(self._place, self._number, 0)
            self._lap = read_own_lap(self._iterable, seed) if self._keeps_order else read_lap(self._get_source(), seed)
        return self._lap

    def _open_lap(self) -> Callable[[int], Any]:
        if self._is_listed:
            return self._read_first_lap().__getitem__
        return Stream(Begun(self._get_source()), self._place, self._number, deque()).read_at

    def take_in_order(self, position: int, picks: Iterator[Pick]) -> Any:
        """See `OrderedItems`."""
        if self._has_ended(position):
            raise StopIteration
        self._ordered = position + 1
        self._taken = 0.0
        if self._stream is not None:
            return self._hand_out(position, self._stream.read_at(self._done + next(picks).position))
        if not self._is_loader:
            return self._iterable[next(picks).position]
        self._iterator = None
        if self._picked is None:
            self._picked = PickedBatches(self._iterable, self._loader_seed)
        return self._picked.take(picks, self._open_lap)

    def look_ahead(self, end: int) -> None:
        """See `OrderedItems`."""
        if self._stream is not None:
            self._stream.look_ahead(self._done + end)

    def count_rows(self, position: int) -> int:
        """See `OrderedItems`."""
        if not self._is_loader or self._iterable.batch_sampler is None or not self._is_listed:
            return 0
        return len(self._read_first_lap()[position])

    def cut(self, rows: int) -> None:
        """See `OrderedItems`."""
        if rows != self._rows and self.count_rows(0):
            self._rows = rows
            self._iterator = None

    def _has_ended(self, position: int) -> bool:
        return self.length is not None and position >= self.length

    def pass_over(self, position: int) -> None:
        """Count an item as the other processes do, but keep it for later; only a stream must read on with them."""
        if self._stream is None:
            self._taken += 1
        else:
            self.take(position)


class Counts:
    """The numbers of a range of steps, which are the same for all workers; see `Items`."""

    are_counts = True

    def __init__(self, start: int, length: int | None) -> None:
        self._start = start
        self.length = length
        self.last_reachable = 1 << 62 if length is None else length - 1

    def take(self, position: int) -> int:
        """Return the number at a position; raise `StopIteration` at the end."""
        if position == self.length:
            raise StopIteration
        return self._start + position

    def reach(self, position: int) -> None:
        """Do nothing, since a repeat takes its number."""
