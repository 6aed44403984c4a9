"""The attributes and buffers that modules had before they saw a batch.

A forward pass may store anything in them, such as the batch's mean. So each person's pass begins with the earlier ones.
"""

from __future__ import annotations

import copy
from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from quorate.core.torch_internals import TENSOR_TABLES, count_writes
from quorate.loops.privacy.gradients.trees import are_same, list_ends
from quorate.loops.script.outer_state import OuterState

_BUFFERS = TENSOR_TABLES[1]
_OF_TORCH = frozenset(vars(nn.Module())) - {_BUFFERS, "training"}
_CONTAINERS = (list, dict, set, deque, OrderedDict)


def _read(module: nn.Module) -> dict[str, Any]:
    """Return a module's data; libraries replace its methods as they like."""
    own = vars(module)
    return {name: own[name] for name in own.keys() - _OF_TORCH if not callable(own[name])}


def _write(module: nn.Module, data: Mapping[str, Any], present: Mapping[str, Any]) -> None:
    for name in present.keys() - data.keys():
        del vars(module)[name]
    vars(module).update(data)


def list_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield the buffers and the tensors among the attributes of one module, each after its name."""
    for name, each in (*vars(module).items(), *vars(module)[_BUFFERS].items()):
        if isinstance(each, Tensor):
            yield name, each


class Attributes:
    """Those of a module and of all modules within it, at one time."""

    def __init__(self, module: nn.Module) -> None:
        self._data = {each: self._copy_data(_read(each), {}) for each in module.modules()}
        tensors = [tensor for each in self._data for _, tensor in list_tensors(each)]
        own = [part for each in self._data for part in (vars(each), *vars(each).values()) if type(part) in _CONTAINERS]
        self.variables = OuterState([module], set(map(id, own + tensors)))
        """All else of the script that their code can reach."""
        kept = [each for each in tensors if not each.is_inference()]
        self._copies = {id(each): (each, count_writes(each), each.detach().clone()) for each in kept}

    @staticmethod
    def _copy_data(data: Mapping[str, Any], instead: Mapping[int, Tensor]) -> dict[str, Any]:
        copied = {name: copy.copy(each) if type(each) in _CONTAINERS else each for name, each in data.items()}
        for table in (copied, copied[_BUFFERS]) if instead and isinstance(copied.get(_BUFFERS), dict) else ():
            table.update({name: instead[id(each)] for name, each in table.items() if id(each) in instead})
        return copied

    def list_values(self) -> Iterator[Any]:
        """Yield the innermost parts of all attributes."""
        return (leaf for data in self._data.values() for leaf in list_ends(sorted(data.items())))

    def had(self, tensor: Tensor) -> bool:
        """Return whether a tensor was an attribute or a buffer."""
        return id(tensor) in self._copies

    def describes(self, other: nn.Module) -> bool:
        """Return whether another module without parameters has these classes and attributes."""
        modules = list(other.modules())
        if list(map(type, modules)) != list(map(type, self._data)) or next(other.parameters(), None) is not None:
            return False
        ours = list(self.list_values())
        theirs = [leaf for each in modules for leaf in list_ends(sorted(_read(each).items()))]
        return len(ours) == len(theirs) and all(map(are_same, ours, theirs))

    def list_changes(self) -> list[str]:
        """Return the names of the attributes that have other values now, each with its module's class."""
        names = []
        for module, data in self._data.items():
            present = _read(module)
            changed = [name for name, each in present.items() if type(each) not in _CONTAINERS]
            changed = [name for name in changed if not are_same(present[name], data.get(name))]
            for name, each in list_tensors(module):
                if not self.had(each) or count_writes(each) != self._copies[id(each)][1]:
                    changed.append(name)
            names += [f"{type(module).__name__}.{name}" for name in changed]
        return list(dict.fromkeys(names))

    @contextmanager
    def keep(self) -> Iterator[dict[nn.Module, dict[str, Any]]]:
        """Give the modules their present attributes again at the end of this context, and yield these."""
        present = {module: _read(module) for module in self._data}
        try:
            yield present
        finally:
            for module, data in present.items():
                _write(module, data, _read(module))

    @contextmanager
    def restore(self) -> Iterator[None]:
        """Give the modules the earlier attributes within this context, which must lie within `keep_states`."""
        self.variables.reset()
        written = {key: old.clone() for key, (each, count, old) in self._copies.items() if count_writes(each) != count}
        with self.keep() as present:
            for module, data in self._data.items():
                _write(module, self._copy_data(data, written), present[module])
            yield
