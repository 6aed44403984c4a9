"""Finds where a module's call has left tensors, besides in its output.

A hook may append activations to a list, which the script empties in each iteration. That list would stay empty if the
call were answered from memory.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from queue import Queue
from typing import Any

from torch import Tensor, nn

from quorate.core.torch_internals import TENSOR_TABLES, LoaderIterator
from quorate.loops.script.frames import list_script_frames
from quorate.loops.script.reachable import list_reachable

_MOST_OBJECTS = 20_000


def _is_of_script(value: Any) -> bool:
    """Return False for Quorate's own objects, and for those that other threads fill."""
    kind = type(value)
    is_ours = str(kind.__module__).startswith("quorate.") and not issubclass(kind, nn.Module)
    return not is_ours and not issubclass(kind, Queue | LoaderIterator | Tensor)


class SideEffects:
    """Is created just before a call of a module."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        roots = [value for each in list_script_frames() for value in (*each.f_locals.values(), each.f_globals)]
        self._objects = list_reachable([*roots, module], _MOST_OBJECTS, _is_of_script)
        self._known = set(map(id, self._objects))
        self._tensors = {id(tensor): tensor for each in self._objects for tensor in self._list_tensors(each)}

    def _list_tensors(self, holder: Any, depth: int = 0) -> Iterator[Tensor]:
        """Yield the tensors that an object holds, also within containers that are not among the known objects."""
        for each in gc.get_referents(holder):
            if issubclass(type(each), Tensor):
                yield each
            elif type(each) in (list, tuple, dict) and id(each) not in self._known and depth < 2:
                yield from self._list_tensors(each, depth + 1)

    def find_attributes(self) -> list[tuple[nn.Module, str]] | None:
        """Return the modules' attributes that the call has set to new tensors; None if it has left one elsewhere."""
        attributes = []
        expected: set[int] = set()
        for module in self._module.modules():
            for table in (vars(module), *(vars(module).get(name, {}) for name in TENSOR_TABLES)):
                new = [name for name, each in table.items() if isinstance(each, Tensor) and self._is_new(each)]
                expected.update(id(table[name]) for name in new)
                attributes += [(module, name) for name in new if table is vars(module)]
        found = (tensor for each in self._objects for tensor in self._list_tensors(each))
        return None if any(self._is_new(each) and id(each) not in expected for each in found) else attributes

    def _is_new(self, tensor: Tensor) -> bool:
        return id(tensor) not in self._tensors
