"""Saves and restores the state that a model or loss keeps in plain attributes, besides parameters and buffers.

Attributes are followed into containers, modules and objects of the user's classes. Global variables, closures, and the
objects of other libraries are not.
"""

from __future__ import annotations

import operator
import random
import sys
from collections import deque
from collections.abc import Iterable
from functools import cached_property, partial
from types import MethodType, SimpleNamespace
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from quorate.core.memory import scale_size
from quorate.core.torch_internals import TENSOR_TABLES
from quorate.core.user_modules import find_user_file

_MOST_COPIED = 1 << 18  # bytes of a tensor or array that is copied in advance
_MOST_FOLLOWED = 1_000  # items of a container in which further state is looked for; a vocabulary has more
_GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
_ABSENT = object()


class Saved(Protocol):
    """The state of one object at an earlier time."""

    def is_changed(self) -> bool:
        """Return whether the object has another state now."""

    def restore(self) -> None:
        """Give the object its earlier state, in place."""


class SavedAttributes:
    """The plain attributes of a model or loss, and the state of their values."""

    def __init__(self, root: object) -> None:
        """Save all state that can be reached from `root`."""
        self.modules = list[nn.Module]()
        """All modules that were found, also those that are not registered as children."""
        self.large_tensors = list[Tensor]()
        """The tensors whose values were not saved."""
        self._owners = list[tuple[str, object, dict[str, Any]]]()
        self._values = list[tuple[str, Saved]]()
        seen = set[int]()
        waiting = deque[tuple[str, Any]]([("", root)])
        while waiting:
            name, value = waiting.popleft()
            if value is not None and not isinstance(value, int | float | str | type) and id(value) not in seen:
                seen.add(id(value))
                waiting.extend(self._save(name, value))

    def _save(self, name: str, value: Any) -> Iterable[tuple[str, Any]]:
        """Save the state of one object, and return the objects that it holds, with their names."""
        held: Any = ()
        if isinstance(value, dict | list | set | deque):
            self._values.append((name, SavedContainer(value)))
            held = value.values() if isinstance(value, dict) else value
        elif isinstance(value, tuple):
            held = value
        elif isinstance(value, Tensor):
            self._save_tensor(name, value)
        elif isinstance(value, np.ndarray):
            if is_small(value):
                self._values.append((name, _SavedArray(value)))
        elif isinstance(value, _GENERATORS) and not isinstance(value, random.SystemRandom):
            self._values.append((name, _SavedGenerator(value)))
        elif isinstance(value, partial):
            held = (value.func, *value.args, *value.keywords.values())
        elif isinstance(value, MethodType):
            held = (value.__self__,)
        elif isinstance(value, nn.Module | SimpleNamespace) or _is_of_user(value):
            return self._save_owner(name, value)
        if len(held) > _MOST_FOLLOWED:
            return ()
        return [(name, each) for each in held]

    def _save_tensor(self, name: str, tensor: Tensor) -> None:
        """Save a tensor, unless it is a parameter or was computed from one."""
        if isinstance(tensor, nn.Parameter) or not has_values(tensor) or not tensor.is_leaf:
            return
        if is_small(tensor):
            self._values.append((name, SavedTensor(tensor)))
        else:
            self.large_tensors.append(tensor)

    def _save_owner(self, name: str, owner: object) -> Iterable[tuple[str, Any]]:
        """Save which attributes an object has, and return their values, with their names."""
        prefix = f"{name}." if name else ""
        self._owners.append((prefix, owner, dict(vars(owner))))
        held = list(vars(owner).items())
        if isinstance(owner, nn.Module):
            self.modules.append(owner)
            plain = [(key, value) for key, value in held if key not in TENSOR_TABLES]
            held = [*owner.named_children(), *plain]
        return [(prefix + key, value) for key, value in held]

    def list_changed(self) -> list[str]:
        """Return the dotted names of the attributes that have changed."""
        names = [prefix + key for prefix, owner, before in self._owners for key in _list_assigned(owner, before)]
        names += [name for name, saved in self._values if saved.is_changed()]
        return list(dict.fromkeys(names))

    def restore(self) -> None:
        """Undo all changes; newly computed cached properties are kept."""
        for _, owner, before in self._owners:
            for key in _list_assigned(owner, before):
                if key in before:
                    vars(owner)[key] = before[key]
                else:
                    del vars(owner)[key]
        restore_changed(saved for _, saved in self._values)


def restore_changed(saved: Iterable[Saved]) -> None:
    """Restore the objects that have changed; the others may be read-only."""
    for each in saved:
        if each.is_changed():
            each.restore()


def is_small(values: Tensor | np.ndarray) -> bool:
    """Return whether a copy of a tensor or array takes negligible memory."""
    return scale_size(values.nbytes) <= _MOST_COPIED


def has_values(tensor: Tensor) -> bool:
    """Return whether a tensor is an ordinary dense one, with memory that can be read."""
    if type(tensor) not in (Tensor, nn.Parameter) or tensor.is_meta or tensor.is_nested:
        return False
    try:
        tensor.untyped_storage()
    except RuntimeError:  # it is sparse, or was kept from a pass under `torch.vmap`
        return False
    return True


def _is_of_user(value: object) -> bool:
    """Return whether an object has attributes, and a class that the user has written."""
    name = type(value).__module__
    if name in sys.modules and name not in ("__main__", "__mp_main__") and not find_user_file(sys.modules[name]):
        return False
    return hasattr(value, "__dict__")


def _list_assigned(owner: object, before: dict[str, Any]) -> list[str]:
    """Return the attributes that were assigned, added or deleted, except for new values of cached properties."""
    now = vars(owner)
    assigned = [key for key, value in before.items() if now.get(key, _ABSENT) is not value]
    added = [key for key in now if key not in before]
    return assigned + [key for key in added if not isinstance(getattr(type(owner), key, None), cached_property)]


class SavedContainer:
    """The items of a dictionary, list, set or deque."""

    def __init__(self, container: Any) -> None:
        self._container = container
        self._items = self._list_items()

    def _list_items(self) -> list[Any]:
        """Return the present items; of a dictionary, each key followed by its value."""
        if isinstance(self._container, dict):
            return [each for pair in self._container.items() for each in pair]
        return list(self._container)

    def is_changed(self) -> bool:
        """Return whether the container holds other objects now."""
        now = self._list_items()
        return len(now) != len(self._items) or any(map(operator.is_not, now, self._items))

    def restore(self) -> None:
        """Put the earlier items back."""
        self._container.clear()
        if isinstance(self._container, dict):
            for key, value in zip(self._items[::2], self._items[1::2], strict=True):
                self._container[key] = value
        elif isinstance(self._container, set):
            self._container.update(self._items)
        else:
            self._container.extend(self._items)


class SavedTensor:
    """The memory of a tensor, and a copy of its values."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor
        self._data = tensor.data
        self._values = tensor.data.clone()

    def is_changed(self) -> bool:
        """Return whether the tensor has other memory, another shape or other values."""
        if self._tensor.data_ptr() != self._data.data_ptr() or self._tensor.shape != self._data.shape:
            return True
        return self._is_written()

    def _is_written(self) -> bool:
        """Return whether the earlier memory has other values; NaN equals itself."""
        if torch.equal(self._data, self._values):
            return False
        return not torch.allclose(self._data, self._values, rtol=0, atol=0, equal_nan=True)

    def restore(self) -> None:
        """Give the tensor its earlier memory and values."""
        self._tensor.data = self._data
        if self._is_written():  # a constant may be an expanded view, which can't be written to
            self._data.copy_(self._values)


class _SavedArray:
    """A copy of the values of a NumPy array."""

    def __init__(self, array: np.ndarray) -> None:
        self._array = array
        self._values = array.copy()

    def is_changed(self) -> bool:
        return self._array.tobytes() != self._values.tobytes()

    def restore(self) -> None:
        self._array[...] = self._values


class _SavedGenerator:
    """The state of a random generator of torch, Python or NumPy."""

    def __init__(self, generator: Any) -> None:
        self._generator = generator
        self._state = self._read_state()

    def _read_state(self) -> Any:
        """Return the generator's present state."""
        if isinstance(self._generator, random.Random):
            return self._generator.getstate()
        if isinstance(self._generator, np.random.Generator):
            return self._generator.bit_generator.state
        return self._generator.get_state()

    def is_changed(self) -> bool:
        if isinstance(self._state, Tensor):
            return not torch.equal(self._read_state(), self._state)
        return repr(self._read_state()) != repr(self._state)  # `==` fails on the arrays within NumPy's states

    def restore(self) -> None:
        if isinstance(self._generator, random.Random):
            self._generator.setstate(self._state)
        elif isinstance(self._generator, np.random.Generator):
            self._generator.bit_generator.state = self._state
        else:
            self._generator.set_state(self._state)
