"""Looks through what a script may put within `quorate.split_work`: `enumerate`, progress bars and generators."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from torch.utils.data import DataLoader

from quorate.core.torch_internals import (
    LoaderIterator,
    count_loaded_batches,
    get_index_sampler,
    rebuild_loader,
    redirect_loading,
    restart_loading,
)
from quorate.loops.script import search
from quorate.loops.script.frames import find_iterated, is_unused_generator, replace_argument
from quorate.loops.work.loaders import keeps_position
from quorate.loops.work.progress import ByIterator, Progress, advance

_LOADERS: WeakValueDictionary[int, DataLoader[Any]] = WeakValueDictionary()  # by the id of their sampler
_PROGRESS = ByIterator()
_COUNTS = ByIterator()  # the counts that the passes over an `enumerate` have had without moving it
_SEQUENCE_ITERATORS: tuple[type, ...] = (type(iter([])), type(iter(())), type(iter(range(0))))


@dataclass
class Unwrapped:
    """What is within `enumerate`, `tqdm` and iterators.

    Args:
        start: The first count of `enumerate`, if there is one.
        iterator: The iterator of a loader with a state, which must be continued.
        progress: That of the iterator for which the iterable stands, if there is one.
        counter: The `enumerate`.
        index: The script's iterator over the iterable, if it is so cheap that it can be kept at one machine's place.
    """

    iterable: Any
    start: int | None = None
    bars: list[Any] = field(default_factory=list)
    iterator: Iterator[Any] | None = None
    progress: Progress | None = None
    counter: Any = None
    index: Iterator[Any] | None = None

    def follow(self, items: Iterator[tuple[int, Any]]) -> Generator[Any]:
        """Yield what the wrappers would make of a pass's items, and leave them where one machine would."""
        reached = 0
        try:
            for position, item in items:
                if self.index is not None:
                    advance(self.index, position + 1 - reached)
                reached = position + 1
                yield item if self.start is None else (self.start + position, item)
        except GeneratorExit:
            if self.start is not None:
                _COUNTS.set(self.counter, self.start + reached - _read_counter(self.counter)[1])
            raise


def is_bar(value: Any) -> bool:
    """Return whether an object is a progress bar of tqdm."""
    return any(each.__name__ == "tqdm" for each in type(value).__mro__)


def find_first_count(iterable: Any) -> int | None:
    """Return the first number of an iterable that counts steps. A range with larger steps has offsets into data."""
    if isinstance(iterable, range) and iterable.step == 1:
        return iterable.start
    if isinstance(iterable, itertools.count):
        with suppress(ValueError):
            return int(repr(iterable).removeprefix("count(").removesuffix(")"))
    return None


def _find_loader(iterator: Any) -> DataLoader[Any]:
    """Return the loader of an iterator, or one like it if the script has kept none."""
    key = id(get_index_sampler(iterator))
    if key not in _LOADERS:
        found = search.find_loaders([iterator])
        if not found:
            return rebuild_loader(iterator)
        _LOADERS[key] = found[0]
    return _LOADERS[key]


def _read_counter(counter: Any) -> tuple[Iterator[Any], int]:
    """Return the iterator and the next count of an `enumerate`."""
    iterator, count = counter.__reduce__()[1]
    return iterator, count


def _count_references(counter: Any) -> int:
    return sys.getrefcount(_read_counter(counter)[0])


def _is_only_holder(counter: Any) -> bool:
    """Return whether the script can reach an iterator only through the `enumerate` around it."""
    return _count_references(counter) == _count_references(enumerate(each for each in [0]))


def _look_into_loader(iterator: Any, found: Unwrapped) -> None:
    progress = _PROGRESS.get(iterator)
    if progress is None:
        loader = _find_loader(iterator)
        if keeps_position(loader) and found.counter is not None:  # the iterator has taken a loaded state
            found.iterable = loader
            found.iterator = iterator
        if keeps_position(loader) or count_loaded_batches(iterator):
            return
        progress = Progress(loader, has_iterator=True)
        _PROGRESS.set(iterator, progress)
        redirect_loading(iterator, loader, progress.__next__)
    found.progress = progress
    found.iterable = progress.data


def _look_into_sequence(iterator: Any, found: Unwrapped) -> None:
    _, (sequence,), *rest = iterator.__reduce__()
    used = (rest[0] or 0) if rest else 0
    progress = _PROGRESS.get(iterator)
    if progress is None:
        progress = Progress(sequence[used:] if used else sequence)
        _PROGRESS.set(iterator, progress)
    progress.done = len(progress.data) - (len(sequence) - used)  # the script may have taken some itself
    found.progress = progress
    found.iterable = progress.data
    found.index = iterator


def _look_into_method(generator: Any, found: Unwrapped) -> None:
    """Go on with the object whose `__iter__` has made an unused generator, if there is one."""
    owner = find_iterated(generator)
    if owner is None:
        return
    found.iterable = owner
    if not is_bar(owner) or not isinstance(owner.iterable, Iterator):
        found.progress = _PROGRESS.get(generator) or Progress(owner)
        _PROGRESS.set(generator, found.progress)


def unwrap(iterable: Any) -> Unwrapped:
    """Return what is within `enumerate`, `tqdm`, and the iterators of loaders and sequences."""
    forget_unused_iterators()
    found = Unwrapped(iterable)
    while True:
        if is_bar(found.iterable):
            found.bars.append(found.iterable)
            found.iterable = found.iterable.iterable
        elif type(found.iterable) is enumerate and found.counter is None:
            found.counter = found.iterable
            is_only_holder = _is_only_holder(found.counter)
            found.iterable, count = _read_counter(found.counter)
            found.start = count + (_COUNTS.get(found.counter) or 0)
            if is_only_holder and is_unused_generator(found.iterable):
                _look_into_method(found.iterable, found)
        else:
            break
    if isinstance(found.iterable, LoaderIterator):
        _look_into_loader(found.iterable, found)
    elif isinstance(found.iterable, _SEQUENCE_ITERATORS):
        _look_into_sequence(found.iterable, found)
    elif isinstance(found.iterable, itertools.count) and (first := find_first_count(found.iterable)) is not None:
        found.index = found.iterable
        found.iterable = itertools.count(first)
    return found


def forget_unused_iterators() -> None:
    """Release the data and the loaders' processes of iterators that the script no longer has."""
    _COUNTS.forget_unused()  # first, since an `enumerate` holds another iterator
    _PROGRESS.forget_unused()


def shuffle_again(values: Iterable[Any]) -> None:
    """Restart the unused iterators among some values whose loaders have drawn their order in advance.

    They have done so before the processes got different random numbers, so all would get the same batches.
    """
    for each in values:
        if issubclass(type(each), LoaderIterator) and _is_unused_loader(each):
            restart_loading(each)


def _is_unused_loader(value: Any) -> bool:
    if isinstance(value, LoaderIterator):
        return not count_loaded_batches(value) and not keeps_position(value) and _PROGRESS.get(value) is None
    return isinstance(value, DataLoader)


def wrap_loader_within(generator: Any, wrap: Callable[[DataLoader[Any]], Any]) -> bool:
    """Replace the loader that an unused generator has got as an argument; return whether it has exactly one.

    Such a generator, as for a log, then runs once for each of this process's batches, and reads none ahead.
    """

    def replace(loader: Any) -> Any:
        if isinstance(loader, LoaderIterator):  # as a generator expression has
            return iter(wrap(rebuild_loader(loader)))
        return wrap(loader)

    return replace_argument(generator, _is_unused_loader, replace)


def show_progress(items: Iterator[tuple[int, Any]], bars: Sequence[Any]) -> Generator[tuple[int, Any]]:
    """Move the bars within a pass to its position."""
    shown = 0
    try:
        for position, item in items:
            yield position, item
            for bar in bars:
                bar.update(position + 1 - shown)
            shown = position + 1
    finally:
        for bar in bars:
            bar.close()
