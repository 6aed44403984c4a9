"""Memory allocator settings for processes that repeatedly allocate and free large tensors.

The operating system must zero fresh memory page by page, which takes longer than most tensor sums. PyTorch frees
tensors at once, and glibc returns much of that memory to the system.
"""

from __future__ import annotations

import ctypes
import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3  # parameters of glibc's `mallopt`
_LARGE = 1 << 20
LARGE_MODEL = 1 << 25
"""Parameter size in bytes from which avoiding a copy is worth some extra Python calls."""
LARGEST_IN_HEAP = 1 << 25  # the largest that `mallopt` takes for `_MMAP_THRESHOLD`
"""Size in bytes from which a tensor gets its own memory mapping, which returns to the system when freed."""
_scale = ContextVar("scale", default=1.0)
_is_trained = ContextVar[bool | None]("is_trained", default=None)


def is_large(size: int) -> bool:
    """Return whether `size` bytes of parameters count as a large model."""
    return scale_size(size) >= LARGE_MODEL


def scale_size(size: int) -> float:
    """Multiply a size by the factor that `stand_in_for_larger` has set (1 by default)."""
    return size * _scale.get()


@contextmanager
def stand_in_for_larger(factor: float) -> Iterator[None]:
    """Make a small model take the code paths of one `factor` times larger, so that its copies can be counted."""
    token = _scale.set(factor)
    try:
        yield
    finally:
        _scale.reset(token)


@contextmanager
def announce_use(is_trained: bool) -> Iterator[None]:
    """Declare within the context whether loaded weights will be trained in float32, or stay in their files."""
    token = _is_trained.set(is_trained)
    try:
        yield
    finally:
        _is_trained.reset(token)


def get_announced_use() -> bool | None:
    """Return whether loaded weights will be trained, as declared by `announce_use`; None outside that context."""
    return _is_trained.get()


def _call_mallopt(parameter: int, value: int) -> None:
    """Set a parameter of glibc's allocator; do nothing with other C libraries."""
    try:
        ctypes.CDLL(None).mallopt(parameter, value)
    except (OSError, AttributeError):
        return


def keep_freed_memory() -> None:
    """Make the allocator reuse the memory of freed tensors of up to 32 MB, and use huge pages for larger ones.

    `THP_MEM_ALLOC_ENABLE` is PyTorch's variable; it must be set before the first tensor of 2 MB is allocated.
    """
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    _call_mallopt(_MMAP_THRESHOLD, LARGEST_IN_HEAP)
    _call_mallopt(_TRIM_THRESHOLD, 2**31 - 1)


def release_freed_memory() -> None:
    """Return glibc's cached free memory to the system; call this before allocating tensors too large to reuse it."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def return_large_tensors() -> None:
    """Make the allocator return the memory of large tensors to the system as soon as they are freed.

    Otherwise glibc keeps it in a heap that small, long-lived tensors fragment, and model parts that are repeatedly
    loaded and freed take twice the memory.
    """
    _call_mallopt(_MMAP_THRESHOLD, _LARGE)


@contextmanager
def collecting_less_garbage(new_objects: int = 100_000) -> Iterator[None]:
    """Run the garbage collector less often within the context.

    Imports and simulations create very many objects, but hardly any reference cycles. With Python's default thresholds,
    garbage collection takes an eighth of the time in federations, and half of it with thousands of coroutines. Existing
    objects are not frozen, because `gc.unfreeze` would also release those that the caller has frozen.

    Args:
        new_objects: the number of new objects after which the youngest generation is collected.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(new_objects, 50, 100)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
