"""Makes a `DataLoader` load the batches of another order, without changing it."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import DataLoader, IterableDataset

from quorate.core.torch_internals import forget_iterator
from quorate.loops.script.script_objects import _list_nested_samplers, find_length
from quorate.loops.work.common_draws import draw_in_common


def keeps_position(iterable: Any) -> bool:
    """Return whether a checkpoint can hold how far a loader or its sampler is, as with `StatefulDataLoader`."""
    return any(hasattr(each, "load_state_dict") for each in _list_nested_samplers(iterable))


def get_sampler(loader: DataLoader[Any]) -> Iterable[Any]:
    """Return what gives a loader the indices of each item."""
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


class _Order:
    """The sampler of a loader's copy."""

    def __init__(self, entries: Iterator[Any], length: int) -> None:
        self.entries = entries
        self.length = length
        self.was_read = False

    def __iter__(self) -> Iterator[Any]:
        self.was_read = True
        return self.entries

    def __len__(self) -> int:
        return self.length


def _copy_loader(loader: DataLoader[Any], order: _Order) -> DataLoader[Any]:
    own = copy.copy(loader)
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    vars(own)[name] = order  # it refuses `setattr`
    own.in_order = True  # the caller tells the batches apart only by their positions
    forget_iterator(own)
    return own


_FOLLOWS_ORDER: WeakKeyDictionary[DataLoader[Any], bool] = WeakKeyDictionary()
_COPIES: WeakKeyDictionary[DataLoader[Any], tuple[DataLoader[Any], _Order]] = WeakKeyDictionary()


def _try_copy(loader: DataLoader[Any]) -> bool:
    """Return whether a copy of a loader takes its batches from its sampler, and keeps no state of its own."""
    order = _Order(iter(get_sampler(loader)), len(loader))
    with suppress(Exception), draw_in_common():  # a subclass may need anything of its sampler
        own = _copy_loader(loader, order)
        vars(own).update(num_workers=0, persistent_workers=False, prefetch_factor=None, timeout=0)
        before = dict(vars(own))
        next(iter(own))
        return order.was_read and all(before.get(name) is each for name, each in vars(own).items())
    return False


def has_indices(iterable: Any) -> bool:
    """Return whether an iterable is a loader that can load any batch without those before it."""
    if not isinstance(iterable, DataLoader) or isinstance(iterable.dataset, IterableDataset):
        return False
    if find_length(iterable) is None or keeps_position(iterable):
        return False
    if type(iterable).__iter__ is DataLoader.__iter__:
        return True
    if iterable not in _FOLLOWS_ORDER:
        _FOLLOWS_ORDER[iterable] = _try_copy(iterable)
    return _FOLLOWS_ORDER[iterable]


def load_in_order(loader: DataLoader[Any], entries: Iterator[Any], seed: int) -> Iterator[Any]:
    """Return an iterator of a loader's copy that loads some entries of its sampler.

    Args:
        seed: One of this process alone, for the loader's processes if they get their seeds from its generator.
    """
    if loader not in _COPIES or not loader.persistent_workers:
        order = _Order(entries, len(loader))
        _COPIES[loader] = (_copy_loader(loader, order), order)
    own, order = _COPIES[loader]
    order.entries = entries
    order.length = len(loader)
    if loader.generator is not None:
        own.generator = torch.Generator(loader.generator.device).manual_seed(seed)
    return iter(own)
