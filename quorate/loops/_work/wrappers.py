"""Looks through what a script may put within `quorate.split_work`: `enumerate`, progress bars and generators."""

from __future__ import annotations

import ctypes
import inspect
import itertools
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from math import ceil
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from torch.utils.data import DataLoader

from quorate.core._torch_internals import (
    LoaderIterator,
    count_loaded_batches,
    get_index_sampler,
    rebuild_loader,
    restart_loading,
    stop_loading,
)
from quorate.loops._work.loaders import keeps_position
from quorate.loops.script import _search
from quorate.loops.script._clock import Clock

_LOADERS: WeakValueDictionary[int, DataLoader[Any]] = WeakValueDictionary()  # by the id of their sampler


class Unwrapped(NamedTuple):
    """What is within `enumerate` and `tqdm`.

    Args:
        start: The first count of `enumerate`, if there is one.
        iterator: The iterator that `enumerate` has taken, if it must be continued.
    """

    iterable: Any
    start: int | None
    bars: list[Any]
    iterator: Iterator[Any] | None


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


def _is_unused_generator(value: Any) -> bool:
    return inspect.isgenerator(value) and inspect.getgeneratorstate(value) == inspect.GEN_CREATED


def _find_loader(iterator: Any) -> DataLoader[Any]:
    """Return the loader of an iterator, or one like it if the script has kept none."""
    key = id(get_index_sampler(iterator))
    if key not in _LOADERS:
        found = _search.find_loaders([iterator])
        if not found:
            return rebuild_loader(iterator)
        _LOADERS[key] = found[0]
    return _LOADERS[key]


def _find_iterable(iterator: Any) -> Any:
    """Return the loader, progress bar or sequence of an unused iterator; otherwise, the iterator."""
    if isinstance(iterator, LoaderIterator):
        loader = _find_loader(iterator)
        if keeps_position(loader):
            return loader
        if not count_loaded_batches(iterator):
            stop_loading(iterator, loader)
            return loader
    if _is_unused_generator(iterator) and iterator.gi_code.co_name == "__iter__":
        return inspect.getgeneratorlocals(iterator).get("self", iterator)
    if type(iterator).__name__ in ("list_iterator", "tuple_iterator", "range_iterator"):
        _, (sequence,), *used = iterator.__reduce__()
        return iterator if any(used) else sequence
    return iterator


def unwrap(iterable: Any) -> Unwrapped:
    """Return what is within `enumerate` and `tqdm`."""
    start = None
    bars = []
    begun = None
    while True:
        if is_bar(iterable):
            bars.append(iterable)
            iterable = iterable.iterable
        elif type(iterable) is enumerate and start is None:
            reduced: Any = iterable.__reduce__()
            iterator, start = reduced[1]
            iterable = _find_iterable(iterator)
            if isinstance(iterator, LoaderIterator) and keeps_position(iterable):  # which has taken a loaded state
                begun = iterator
        else:
            return Unwrapped(iterable, start, bars, begun)


def shuffle_again(values: Iterable[Any]) -> None:
    """Restart the unused iterators among some values whose loaders have drawn their order in advance.

    They have done so before the processes got different random numbers, so all would get the same batches.
    """
    for each in values:
        if issubclass(type(each), LoaderIterator) and _is_unused_loader(each):
            restart_loading(each)


def _is_unused_loader(value: Any) -> bool:
    if isinstance(value, LoaderIterator):
        return not count_loaded_batches(value) and not keeps_position(value)
    return isinstance(value, DataLoader)


def wrap_loader_within(generator: Any, wrap: Callable[[DataLoader[Any]], Any]) -> bool:
    """Replace the loader that an unused generator has got as an argument; return whether it has exactly one.

    Such a generator, as for a log, then runs once for each of this process's batches, and reads none ahead.
    """
    if not _is_unused_generator(generator):
        return False
    frame = generator.gi_frame
    variables = frame.f_locals
    arguments = frame.f_code.co_varnames[: frame.f_code.co_argcount + frame.f_code.co_kwonlyargcount]
    names = [each for each in arguments if _is_unused_loader(variables.get(each))]
    if len(names) != 1:
        return False
    loader = variables[names[0]]
    if isinstance(loader, LoaderIterator):  # as a generator expression has
        variables[names[0]] = iter(wrap(rebuild_loader(loader)))
    else:
        variables[names[0]] = wrap(loader)
    if sys.version_info < (3, 13):  # until then, `f_locals` is a copy
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
    return True


def show_progress(
    items: Iterator[tuple[int, Any]], inner: Sequence[Any], outer: Sequence[Any], clock: Clock
) -> Generator[tuple[int, Any], None, None]:
    """Move the bars within a pass to its position. Those around it count for themselves, so their total shrinks."""
    totals = [getattr(each, "total", None) for each in outer]
    shown = 0
    try:
        for count, (position, item) in enumerate(items, 1):
            for bar, total in zip(outer, totals, strict=True):
                if total:
                    bar.total = count + ceil((total - position - 1) / clock.gain)
            yield position, item
            for bar in inner:
                bar.update(position + 1 - shown)
            shown = position + 1
    finally:
        for bar in inner:
            bar.close()
