"""Tells without reading a sample whether a loader says that it is split, and what it holds."""

from __future__ import annotations

import zlib
from contextlib import suppress
from typing import Any

import numpy as np
from torch import Tensor

from quorate.loops.script.checksums import compute_checksum
from quorate.loops.script.datasets_internals import find_stream_split

_SIZES = ("num_replicas", "num_processes", "world_size")
_FIRST, _DEEPEST = 2, 5  # entries of a container, and levels of containers


def is_split(iterable: Any, shards: int = 1) -> bool:
    """Return whether an iterable says that it has a part for more processes than the `shards` of one model."""
    parts = [iterable]
    for name in ("base_dataloader", "batch_sampler", "sampler", "dataset"):
        parts += [getattr(each, name) for each in parts if hasattr(each, name)]
    parts += [find_stream_split(each) for each in parts]
    sizes = [getattr(each, name, None) for each in parts for name in _SIZES]
    return any(isinstance(each, int) and each > shards for each in sizes)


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


def _describe(rows: Tensor | np.ndarray) -> int:
    return compute_checksum([rows]) if isinstance(rows, Tensor) else zlib.crc32(rows.tobytes())
