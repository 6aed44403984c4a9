"""Finds out whether a module's call changes a state, such as a count of its calls or a codebook's moving average.

A call that is answered from memory would leave that state behind. So the first such call is really made. It has the
inputs of the call before it, and therefore changes nothing that merely follows from them, such as a cache.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from functools import partial
from numbers import Number
from types import CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.library_files import is_library_file
from quorate.core.torch_internals import AnyBatchOrInstanceNorm, count_writes
from quorate.loops.script.checksums import compute_checksums
from quorate.loops.script.reachable import list_reachable, read_attributes
from quorate.loops.script.sharding import get_local

_MOST_OBJECTS = 20_000
_LONGEST = 2_000  # entries of a container that is not taken for data
_CONTAINERS = (dict, list, deque, set)
_FOLLOWED = (*_CONTAINERS, tuple, nn.Module, CellType, MethodType, SimpleNamespace, partial)


def _is_of_script(value: Any) -> bool:
    """Return False for a library's objects, which count for their own purposes, and in other threads."""
    kind = type(value)
    if kind is FunctionType:
        return not is_library_file(value.__code__.co_filename)
    if kind in (*_CONTAINERS, tuple):
        return len(value) <= _LONGEST
    file = getattr(sys.modules.get(str(kind.__module__)), "__file__", None)
    return issubclass(kind, _FOLLOWED) or (isinstance(file, str) and not is_library_file(file))


def _list_numbers(holder: Any) -> list[Any]:
    """Return the numbers that an object holds; NaN equals itself in a list."""
    is_plain = issubclass(type(holder), (*_CONTAINERS, CellType))
    parts = gc.get_referents(holder) if is_plain else read_attributes(holder).values()
    return [each for each in parts if issubclass(type(each), Number)]


def _list_holders(module: nn.Module) -> list[Any]:
    """Return the script's objects that a module reaches, also through the functions of its classes and hooks."""
    methods = [getattr(type(each), "forward", None) for each in module.modules()]  # TorchScript hides it
    return list_reachable([module, *dict.fromkeys(methods)], _MOST_OBJECTS, _is_of_script)


class ModuleState:
    """Is created just before a call of a module.

    The running statistics of PyTorch's normalisation layers are no such state, since `RunningStatistics` covers them.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._holders = _list_holders(module)
        self._norms = [each for each in module.modules() if isinstance(each, AnyBatchOrInstanceNorm) and each.momentum]
        own = set(map(id, (*module.parameters(), *module.buffers())))
        parts = (part for each in self._holders for part in gc.get_referents(each) if id(part) not in own)
        self._tensors = [each for each in parts if type(each) is Tensor and not each.is_inference()]
        self._before = self._describe()
        self._batches = self._count_batches()

    def _describe(self) -> list[Any]:
        owners = [each for each in self._module.modules() if each not in self._norms]
        buffers = [get_local(each) for owner in owners for each in owner.buffers(recurse=False)]
        buffers = [each for each in buffers if each.layout == torch.strided]  # a sparse one may be a huge graph
        checksums = compute_checksums(buffers) if buffers else []
        return [checksums, list(map(count_writes, self._tensors)), list(map(_list_numbers, self._holders))]

    def _count_batches(self) -> dict[nn.Module, int]:
        return {each: int(each.num_batches_tracked) for each in self._norms if each.num_batches_tracked is not None}

    def has_changed(self) -> bool:
        """Return whether the call has changed any state."""
        return self._describe() != self._before

    def find_batches(self) -> dict[nn.Module, int]:
        """Return how many batches each normalisation layer has counted in the call."""
        added = {each: count - self._batches[each] for each, count in self._count_batches().items()}
        return {each: count for each, count in added.items() if count}


def count_batches(batches: dict[Any, int]) -> None:
    """Add a result of `find_batches` to the layers' counts, in a way that PyTorch takes for no write."""
    for layer, count in batches.items():
        if layer.training:
            layer.num_batches_tracked.data.add_(count)
