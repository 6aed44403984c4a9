"""Memory of processes that allocate and free large tensors in turn.

The system has to clear memory for each tensor that gets new one, page by page, which takes longer than most sums of
tensors. PyTorch frees at once, and glibc returns much of that to the system.
"""

from __future__ import annotations

import ctypes
import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3  # parameters of glibc's `mallopt`
_MOST = 1 << 25  # bytes, the largest that `mallopt` takes for the latter
_LARGE = 1 << 20
LARGE_MODEL = 1 << 25
"""Bytes of parameters from which avoiding a copy of them is worth some calls of Python."""
LARGEST_IN_HEAP = _MOST
"""Bytes from which a tensor of a run has memory of its own, which goes back to the system when it is freed."""
_scale = ContextVar("scale", default=1.0)
_is_trained = ContextVar[bool | None]("is_trained", default=None)


def is_large(size: int) -> bool:
    """Return whether parameters of so many bytes are those of a large model."""
    return scale_size(size) >= LARGE_MODEL


def scale_size(size: int) -> float:
    """Return the size that parameters of a size stand for; see `stand_in_for_larger`."""
    return size * _scale.get()


@contextmanager
def stand_in_for_larger(factor: float) -> Iterator[None]:
    """Let a small model take the paths of one that is so many times larger, so that its copies can be counted."""
    token = _scale.set(factor)
    try:
        yield
    finally:
        _scale.reset(token)


@contextmanager
def announce_use(is_trained: bool) -> Iterator[None]:
    """Say for a while whether the weights that are loaded will be trained in float32, or stay in their files."""
    token = _is_trained.set(is_trained)
    try:
        yield
    finally:
        _is_trained.reset(token)


def get_announced_use() -> bool | None:
    """Return what `announce_use` has said; None outside it."""
    return _is_trained.get()


def _set(parameter: int, value: int) -> None:
    """Set a parameter of glibc; other C libraries have none."""
    try:
        ctypes.CDLL(None).mallopt(parameter, value)
    except (OSError, AttributeError):
        return


def keep_freed_memory() -> None:
    """Have freed tensors of up to 32 MB reused, and larger ones use huge pages.

    `THP_MEM_ALLOC_ENABLE` is PyTorch's: it counts until the first tensor of 2 MB is made.
    """
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    _set(_MMAP_THRESHOLD, _MOST)
    _set(_TRIM_THRESHOLD, 2**31 - 1)


def release_freed_memory() -> None:
    """Return the memory that glibc has kept of freed tensors, before tensors that are too large to reuse it."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def return_large_tensors() -> None:
    """Let the memory of large tensors go back to the system as soon as they are freed.

    glibc would keep it in a heap where small tensors that live longer separate the free places: parts of a model that
    come and go would take twice the memory.
    """
    _set(_MMAP_THRESHOLD, _LARGE)


@contextmanager
def collecting_less_garbage(new_objects: int = 100_000) -> Iterator[None]:
    """Run the garbage collector less often.

    Imports and simulations make very many objects, but hardly any garbage in reference cycles: at Python's own pace,
    the search for it takes an eighth of the time with federations, and half of it with thousands of coroutines.
    Existing objects are not frozen, because `gc.unfreeze` would also release those that the caller has frozen.

    Args:
        new_objects: the number of new objects after which the youngest generation is searched.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(new_objects, 50, 100)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
