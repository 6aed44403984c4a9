"""Tells whether the workers pass over the same data, or each over a part of its own."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler, SequentialSampler

from quorate.core._torch_internals import tree_leaves
from quorate.core.global_generators import seed_all_temporarily
from quorate.loops.script._checksums import compute_checksum

_SIZES = ("num_replicas", "num_processes", "world_size")
_FIRST, _DEEPEST = 2, 5  # entries of a container, and levels of containers
_RANKS = {"get_rank", "rank", "_rank", "RANK", "global_rank", "process_index"}


def is_split(iterable: Any) -> bool:
    """Return whether an iterable says that it gives each process its own part."""
    parts = [iterable]
    for name in ("base_dataloader", "batch_sampler", "sampler", "dataset", "_distributed"):  # the last is of `datasets`
        parts += [getattr(each, name) for each in parts if hasattr(each, name)]
    sizes = [getattr(each, name, None) for each in parts for name in _SIZES]
    known = [each for each in sizes if isinstance(each, int)]
    if known:
        return max(known) > 1
    codes = (getattr(getattr(type(each), "__iter__", None), "__code__", None) for each in parts)
    return any(not _RANKS.isdisjoint((*each.co_names, *each.co_consts)) for each in codes if each is not None)


def compute_fingerprint(iterable: Any) -> int:
    """Return a checksum of the first sample; 0 if it can't be read by its index, or changes each time."""
    data = iterable.dataset if isinstance(iterable, DataLoader) else iterable
    has_indices = isinstance(iterable, DataLoader | Sequence | Tensor | np.ndarray)
    if has_indices and not isinstance(data, IterableDataset):
        with suppress(Exception):  # a data set may take other keys than numbers
            first = _read_first_sample(data)
            return first if first == _read_first_sample(data) else 0
    return 0


def may_select_samples(iterable: Any) -> bool:
    """Return whether workers whose iterables have the same fingerprint may still draw from different samples."""
    if isinstance(iterable, DataLoader):
        batches = iterable.batch_sampler
        sampler = batches.sampler if type(batches) is BatchSampler else batches
        return type(iterable.sampler if sampler is None else sampler) not in (SequentialSampler, RandomSampler)
    return isinstance(iterable, range)


def _read_first_sample(data: Any) -> int:
    with seed_all_temporarily(0):  # for equal augmentations
        return zlib.crc32(repr([_describe(each) for each in tree_leaves(data[0])]).encode())


def summarize_contents(data: Any, depth: int = 0) -> int:
    """Return a checksum of the beginning of what a data set holds. Loading a sample could advance its own generator."""
    parts: list[Any] = []
    if isinstance(data, Tensor | np.ndarray):
        with suppress(IndexError, RuntimeError):  # it has no rows, or is sparse
            parts = [data.shape, _describe(data[:_FIRST])]
    elif type(data) in (list, tuple, range) and depth < _DEEPEST:
        parts = [len(data), *(summarize_contents(each, depth + 1) for each in data[:_FIRST])]
    elif hasattr(data, "__dict__") and hasattr(type(data), "__len__") and depth < _DEEPEST:
        parts = [summarize_contents(each, depth + 1) for each in vars(data).values()]
    elif isinstance(data, str | int | float):
        parts = [data]
    return zlib.crc32(repr(parts).encode())


def _describe(value: Any) -> Any:
    if isinstance(value, Tensor):
        return compute_checksum([value])
    if hasattr(value, "tobytes"):  # an array or an image
        return zlib.crc32(value.tobytes())
    return value if isinstance(value, str | int | float) else None
