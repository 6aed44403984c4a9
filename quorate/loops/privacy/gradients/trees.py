"""Takes batches, arguments and results apart, and joins them again."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
from torch import Tensor

from quorate.core.torch_internals import count_writes
from quorate.loops.script.values import are_equal, list_leaves, list_parts

Path = tuple[Any, ...]
"""The keys, indices and attributes that lead to a part of a value."""
_DEEPEST = 8


def has_tensor(value: Any) -> bool:
    """Return whether a value is a tensor, or holds one."""
    return isinstance(value, Tensor) or any(isinstance(each, Tensor) for each in list_leaves(value))


def walk(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the tensors of a value, and its largest parts without any tensor, each after its path."""
    if isinstance(value, Tensor) or len(path) == _DEEPEST or not has_tensor(value):
        yield path, value
        return
    for key, part in list_parts(value) or ():
        yield from walk(part, (*path, key))


def fetch(value: Any, path: Path) -> Any:
    """Return the part of a value at a path."""
    for key in path:
        value = value[key] if isinstance(value, tuple | list | dict) else vars(value)[key]
    return value


def replace(value: Any, change: Callable[[Any], Any], is_leaf: Callable[[Any], bool]) -> Any:
    """Return a copy of a value in which a function has changed the leaves.

    Tuples, lists and dictionaries are always copied. Another object is copied only if it holds a leaf.
    """
    if is_leaf(value):
        return change(value)
    if isinstance(value, slice):
        return slice(*replace((value.start, value.stop, value.step), change, is_leaf))
    parts = list_parts(value)
    is_container = isinstance(value, tuple | list | dict)
    if parts is None or not (is_container or any(map(is_leaf, list_leaves(value)))):
        return value
    changed = {key: replace(part, change, is_leaf) for key, part in parts}
    if isinstance(value, tuple):  # a `torch.Size` takes only integers
        return getattr(type(value), "_make", tuple)(changed.values())
    copied = copy.copy(value)
    entries: Any = copied if is_container else vars(copied)
    for key, part in changed.items():
        entries[key] = part
    return copied


def list_ends(value: Any) -> Iterator[Any]:
    """Like `list_leaves`, but also look into slices."""
    for each in list_leaves(value):
        if isinstance(each, slice):
            yield from (slice, each.start, each.stop, each.step)
        else:
            yield each


def count_each_writes(tensors: Iterable[Tensor]) -> list[int]:
    """Return how often each tensor was changed in place; one of inference mode keeps no count."""
    return [0 if each.is_inference() else count_writes(each) for each in tensors]


def are_same(first: Any, second: Any) -> bool:
    """Return whether two leaves have the same value; NaN equals itself."""
    if first is second or are_equal(first, second):
        return True
    return (
        isinstance(first, float | np.floating) and type(first) is type(second) and first != first and second != second
    )
