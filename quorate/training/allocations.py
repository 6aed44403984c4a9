"""Counts the memory of the tensors that PyTorch's operators create, for real and for fake tensors alike.

The method is that of `torch.distributed._tools.mem_tracker`, which is private, supports one pass of one module only,
and imports the compiler.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from torch import Tensor

from quorate.core.memory import LARGEST_IN_HEAP
from quorate.core.torch_internals import EagerDispatchMode


class Allocations(EagerDispatchMode):
    """A dispatch mode that tracks the tensor storages created within it, until they are freed.

    Args:
        weigh: A function from a new tensor and its storage's bytes to the bytes to count for it.

    Attributes:
        held: Bytes of all live storages.
        peak: The largest value of `held` so far.
        heap: The peak bytes of the storages on the C library's heap. A run keeps that memory when they are freed; see
            `quorate.core.memory.keep_freed_memory`.
        mapped: The peak bytes of the other storages, whose memory returns to the system when they are freed.
        operators: The number of operators that have been called.
    """

    def __init__(self, weigh: Callable[[Tensor, int], float] = lambda tensor, size: size) -> None:
        """Reset the memory counters; `weigh` maps a tensor and its storage's bytes to the size to be counted."""
        super().__init__()  # type: ignore[no-untyped-call]
        self.held = self.peak = self.heap = self.mapped = self._in_heap = self._resident = 0.0
        self.operators = 0
        self._weigh, self._alive = weigh, dict[int, weakref.ref[Any]]()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run the operator, and count the memory of each new storage in its result until the storage is freed."""
        result = func(*args, **(kwargs or {}))
        if func.is_view or not (created := list(_find_dense(result))):
            return result
        self.operators += 1
        given = {id(each.untyped_storage()) for each in _find_dense((*args, *(kwargs or {}).values()))}
        for tensor in created:
            storage = tensor.untyped_storage()
            if id(storage) not in given and id(storage) not in self._alive:
                size = self._weigh(tensor, storage.nbytes())
                self._alive[id(storage)] = weakref.ref(storage, partial(self._free, id(storage), size))
                self._add(size, size < LARGEST_IN_HEAP)
        return result

    def add_mapped(self, size: float) -> None:
        """Count bytes of a large tensor that are written for the first time, and thus become resident."""
        self._add(size, is_in_heap=False)

    def release_heap(self) -> None:
        """Account for `quorate.core.memory.release_freed_memory`: the heap shrinks to its live storages."""
        self._resident, self.heap, self.mapped = self.resident, self._in_heap, self.held - self._in_heap

    @property
    def resident(self) -> float:
        """The peak resident memory, in bytes, of a process that repeats these allocations."""
        return max(self._resident, self.heap + self.mapped)

    def _add(self, size: float, is_in_heap: bool) -> None:
        """Add bytes (negative when freed) to the current totals, and update the peaks."""
        self.held += size
        self._in_heap += size * is_in_heap
        self.peak, self.heap = max(self.peak, self.held), max(self.heap, self._in_heap)
        self.mapped = max(self.mapped, self.held - self._in_heap)

    def _free(self, key: int, size: float, _: object) -> None:
        """Stop tracking a freed storage, and subtract its size from the counters (a weak reference's callback)."""
        del self._alive[key]
        self._add(-size, size < LARGEST_IN_HEAP)


def _find_dense(value: Any) -> Iterator[Tensor]:
    """Yield the dense tensors among the nested arguments or results of an operator."""
    if isinstance(value, Tensor):
        if not (value.is_sparse or value.is_sparse_csr or value.is_mkldnn):
            yield value
    elif isinstance(value, tuple | list):
        for each in value:
            yield from _find_dense(each)
