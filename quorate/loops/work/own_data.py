"""The passes of `split_work` over a party's own data, each of which stands for one over the data of all parties."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import ceil, floor
from typing import Any

from torch.utils.data import DataLoader

from quorate.core.errors import QuorateError
from quorate.loops.parties.party import Party, Sampler
from quorate.loops.script.epoch_count import count_epochs
from quorate.loops.script.same_data import is_split
from quorate.loops.script.script_objects import find_length
from quorate.loops.work.wrappers import find_first_count

_ROUNDING = 1e-3  # of a sum of items, which a server sends with few digits
_NOTHING = object()


class Laps:
    """Reads a party's data again and again; a pass goes on where the last one has stopped, so no row is preferred."""

    def __init__(self, iterable: Any, first: Iterable[Any] = ()) -> None:
        self.iterable = iterable
        self._iterator = iter(first)

    def __next__(self) -> Any:
        item = next(self._iterator, _NOTHING)
        if item is _NOTHING:
            self._iterator = iter(self.iterable)
            item = next(self._iterator, _NOTHING)
        if item is _NOTHING:
            raise QuorateError(
                "this party's loader gives no batch, but each step needs one of each party",
                "with fewer rows than a batch, use `drop_last=False`",
            )
        return item


class OwnItems:
    """The `PassItems` of a party, for a pass that would have `length` items over the pooled data."""

    are_counts = False

    def __init__(self, laps: Laps, length: int, sampler: Sampler | None = None) -> None:
        self._laps = laps
        self._sampler = sampler
        self.length = length
        self.last_reachable = length - 1

    def take(self, position: int) -> Any:
        """Return the party's next item; raise `StopIteration` at the end."""
        if position >= self.length:
            raise StopIteration
        if self._sampler is not None:
            self._sampler.note_place(is_last=position + 1 == self.length)
        return next(self._laps)

    def reach(self, position: int) -> None:
        """Do nothing, since the party's data have no positions."""


class OwnPasses:
    """Counts the items of a pass over the pooled data, which all parties must do together the first time.

    Args:
        processes: Those of this party.
        epochs: The argument of that name.
    """

    def __init__(self, party: Party, processes: int, epochs: int | None = None) -> None:
        assert party.own is not None
        self._party = party
        self._rows = party.own.rows
        self._processes = processes
        self._epochs = epochs
        self._first: tuple[float, float] | None = None  # the items of this party's first iterable, and of all
        self._are_steps: bool | None = None
        self._laps: Laps | None = None
        self.has_equal_lengths = False
        """Whether all parties' first iterables are equally long."""

    def counts_steps(self, iterable: Any) -> bool:
        """Return whether an iterable counts the run's steps. A range whose length differs has indices of own data."""
        if find_first_count(iterable) is None:
            return False
        if self._are_steps is None:
            self._are_steps = self._party.are_equal("steps", find_length(iterable) or 0)
        return self._are_steps

    def _count_own(self, iterable: Any) -> float:
        """Return the items of this party's data, with the share of a last batch that is incomplete."""
        batch_size = iterable.batch_size if isinstance(iterable, DataLoader) else None
        length = find_length(iterable)
        if batch_size and length is None:
            return self._rows / batch_size
        if length is None or isinstance(iterable, Iterator):
            raise QuorateError(
                f"`quorate.split_work` can't repeat a `{type(iterable).__name__}`, or tell its share of an epoch over"
                " all parties",
                "give it a `DataLoader` or a list, or a `range` of steps in which you draw your batches",
            )
        copies = self._processes if is_split(iterable) else 1
        rows = find_length(iterable.sampler) if batch_size else None
        return copies * (rows / batch_size if rows and batch_size else length)

    def count_items(self, iterable: Any) -> int:
        """Return the length that an iterable would have with the data of all parties."""
        party = self._party
        own = self._count_own(iterable)
        if self._first is None:
            self.has_equal_lengths = party.are_equal("batches", find_length(iterable) or ceil(own))
            _, items, rows = party.sums.count("items", [own, self._rows]) or (1, own, self._rows)
            self._first = (own, items * party.rows / rows)  # a party with Opacus has no part in this sum
        first, pooled = self._first
        items = pooled * own / first if first else pooled
        drops_last = isinstance(iterable, DataLoader) and iterable.drop_last
        return max(1, floor(items + _ROUNDING) if drops_last else ceil(items - _ROUNDING))

    def begin(self, iterable: Any, length: int | None = None, steps: int | None = None) -> OwnItems:
        """Return the items of a pass, given the steps of the whole run if these are known."""
        sampler = self._party.sampler
        if self._laps is None or self._laps.iterable is not iterable:
            drawn: Iterable[Any] = ()
            if sampler is not None:
                items = self.count_items(iterable)
                drawn = sampler.draw(iterable, items, steps, self._epochs or count_epochs())
            self._laps = Laps(iterable, drawn)
        return OwnItems(self._laps, length or self.count_items(iterable), sampler)
