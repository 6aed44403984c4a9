"""The script's variables that a module or a function can reach: globals, closures, classes, objects and containers.

A library's objects, large containers and large arrays are left out. They hold data, or count for their own purposes.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from quorate.core.library_files import is_library_file
from quorate.loops.script.reachable import read_attributes
from quorate.loops.script.values import are_equal, copy_leaf

_MOST_OBJECTS = 20_000
_LONGEST = 2_000  # entries of a container or an array that is not taken for data
_CONTAINERS = (dict, list, deque, set)
_WRAPPERS = (tuple, MethodType, partial, staticmethod, classmethod, property)


class _Names(NamedTuple):
    """Some global variables; the others may be anything that the script has."""

    namespace: dict[str, Any]
    names: Collection[str]


def _is_of_script(value: type | ModuleType) -> bool:
    module = value if isinstance(value, ModuleType) else sys.modules.get(str(value.__module__))
    file = getattr(module, "__dict__", {}).get("__file__")
    is_notebook = getattr(module, "__name__", "") == "__main__"
    return not is_library_file(file) if isinstance(file, str) else is_notebook


def _list_names(code: CodeType) -> set[str]:
    inner = [_list_names(each) for each in code.co_consts if isinstance(each, CodeType)]
    return set(code.co_names).union(*inner)


def _list_parts(value: Any) -> list[Any]:
    """Return the values that the script's code can get from one."""
    kind = type(value)
    if kind is FunctionType:
        cells = list(value.__closure__ or ())
        if is_library_file(value.__code__.co_filename):  # it may be a decorator around a function of the script
            return [read_attributes(value).get("__wrapped__")]
        names = _Names(value.__globals__, _list_names(value.__code__))
        return [names, *cells, value.__defaults__, value.__kwdefaults__, vars(value)]
    if kind is _Names:
        parts = list(_read(value).values())
        modules = [each for each in parts if type(each) is ModuleType and _is_of_script(each)]
        return parts + [_Names(vars(each), value.names) for each in modules if vars(each) is not value.namespace]
    if issubclass(kind, type):
        return [*vars(value).values(), *value.__bases__] if _is_of_script(value) else []
    if issubclass(kind, (*_CONTAINERS, tuple)) and len(value) > _LONGEST:
        return []
    if issubclass(kind, (*_CONTAINERS, *_WRAPPERS, CellType)):
        return gc.get_referents(value)
    is_followed = issubclass(kind, nn.Module | SimpleNamespace) or _is_of_script(kind)
    return [kind, object.__getattribute__(value, "__dict__")] if is_followed and kind.__dictoffset__ else []


def _can_change(value: Any) -> bool:
    kind = type(value)
    if kind is Tensor:
        is_plain = value.layout == torch.strided and not value.is_nested and not value.is_meta
        return is_plain and not value.requires_grad and not value.is_inference() and value.numel() <= _LONGEST
    if kind is np.ndarray:
        return bool(value.flags.writeable and value.size <= _LONGEST and not value.dtype.hasobject)
    if issubclass(kind, _CONTAINERS):
        return len(value) <= _LONGEST
    return kind in (_Names, CellType) or (issubclass(kind, type) and _is_of_script(value))


def _list_holders(roots: Sequence[Any]) -> list[Any]:
    """Return the changeable objects that are nearest to some roots."""
    found = list(roots)
    seen: set[Any] = set(map(id, found))
    for each in found:
        for part in _list_parts(each):
            key = (id(part.namespace), frozenset(part.names)) if type(part) is _Names else id(part)
            if key not in seen and not issubclass(type(part), str | int | float):
                seen.add(key)
                found.append(part)
        if len(found) > _MOST_OBJECTS:
            break
    return list(filter(_can_change, found))


def _read(holder: Any) -> Any:
    """Return a copy of what a holder has now."""
    if isinstance(holder, _Names):
        return {name: holder.namespace[name] for name in holder.names if name in holder.namespace}
    if isinstance(holder, type):
        return {name: each for name, each in vars(holder).items() if not name.startswith("__")}
    if isinstance(holder, CellType):
        return gc.get_referents(holder)
    if isinstance(holder, Tensor | np.ndarray):
        return copy_leaf(holder)
    return dict(holder) if isinstance(holder, dict) else list(holder)


def _write(holder: Any, contents: Any) -> None:
    if isinstance(holder, _Names):
        for name in _read(holder).keys() - contents.keys():
            del holder.namespace[name]
        holder.namespace.update(contents)
    elif isinstance(holder, type):
        for name in _read(holder).keys() - contents.keys():
            delattr(holder, name)
        for name, each in contents.items():
            setattr(holder, name, each)
    elif isinstance(holder, CellType):
        holder.cell_contents = contents[0] if contents else None
    elif isinstance(holder, Tensor):
        holder.data.copy_(contents)
    elif isinstance(holder, np.ndarray):
        holder[...] = contents
    elif isinstance(holder, dict):
        for key in holder.keys() - contents.keys():
            del holder[key]
        for key, each in contents.items():
            holder[key] = each
    else:
        holder.clear()
        (holder.update if isinstance(holder, set) else holder.extend)(contents)


def _has_changed(holder: Any, contents: Any) -> bool:
    if isinstance(holder, Tensor | np.ndarray):
        return not are_equal(holder, contents)
    present = _read(holder)
    if isinstance(present, dict):
        return present.keys() != contents.keys() or any(each is not contents[key] for key, each in present.items())
    return list(map(id, present)) != list(map(id, contents))


class StateChanged(Exception):
    """Some code has changed a variable that `OuterState.reset` did not cover."""


class OuterState:
    """The contents of the variables at one time.

    Args:
        left_out: The `id` of each object that somebody else restores.
    """

    def __init__(self, roots: Sequence[Any], left_out: Collection[int] = ()) -> None:
        self._unchanged = [(each, _read(each)) for each in _list_holders(roots) if id(each) not in left_out]
        self._changed: list[tuple[Any, Any]] = []

    def _find_changes(self) -> list[tuple[Any, Any]]:
        found = [each for each in self._unchanged if _has_changed(*each)]
        if found:
            moved = set(map(id, found))
            self._unchanged = [each for each in self._unchanged if id(each) not in moved]
            self._changed += found
        return found

    def reset(self) -> None:
        """Give the variables their first contents, within `keep_states`."""
        for each in self._changed:
            _write(*each)


@contextmanager
def keep_states(states: Sequence[OuterState]) -> Iterator[None]:
    """Give some variables their present contents again at the end of this context.

    Raises:
        StateChanged: If one has changed for the first time within it, so that `reset` has missed it.
    """
    for state in states:
        state._find_changes()
    present = [(holder, _read(holder)) for state in states for holder, _ in state._changed]
    try:
        yield
    finally:
        for each in present:
            _write(*each)
    if any(state._find_changes() for state in states):
        raise StateChanged
