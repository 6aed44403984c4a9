"""Copies and compares what a script passes around: tensors within containers, or within objects of any class."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from quorate.loops.script.sharding import is_sharded

_DEEPEST = 8  # levels of containers
_SCALARS = (int, float, complex, str, bytes, np.generic, torch.device, range)
_WHOLE = (Tensor, np.ndarray, torch.nn.Module, type, ModuleType, Enum, Optimizer, DataLoader, Dataset)


def list_parts(value: Any) -> Iterable[tuple[Any, Any]] | None:
    """Return the entries or attributes of a value, each after its key; None if it has none that are data."""
    if isinstance(value, tuple | list):
        return enumerate(value)
    if isinstance(value, dict):
        return value.items()
    if isinstance(value, _WHOLE) or not hasattr(value, "__dict__"):
        return None
    return dict.items(vars(value))


def list_leaves(value: Any, depth: int = 0) -> Iterator[Any]:
    """Yield the classes, keys and innermost parts of a value, which together describe it."""
    parts = list_parts(value) if depth < _DEEPEST else None
    if not parts:
        yield type(value) if isinstance(value, dict) else value
        return
    yield type(value)
    for key, part in parts:
        yield key
        yield from list_leaves(part, depth + 1)


def map_tensors(function: Callable[[Tensor], Tensor], value: Any, depth: int = 0) -> Any:
    """Return a copy of a value with the function's results in place of its tensors."""
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, np.ndarray):
        return value.copy()
    parts = list_parts(value) if depth < _DEEPEST else None
    is_container = isinstance(value, tuple | list | dict)
    if parts is None or not (is_container or any(isinstance(each, Tensor) for each in list_leaves(value, depth))):
        return value
    mapped = {key: map_tensors(function, part, depth + 1) for key, part in parts}
    if isinstance(value, tuple):
        return getattr(type(value), "_make", type(value))(list(mapped.values()))
    copied = copy.copy(value)
    entries: Any = copied if is_container else vars(copied)
    for key, part in mapped.items():
        entries[key] = part
    return copied


def copy_value(value: Any) -> Any:
    """Return a copy that no later change of a value reaches."""
    return map_tensors(lambda each: each.detach().clone().requires_grad_(each.requires_grad), value)


def _has_entries(leaf: Any) -> bool:
    return isinstance(leaf, Tensor) and leaf.layout == torch.strided and not leaf.is_nested and not is_sharded(leaf)


def copy_leaf(leaf: Any) -> Any:
    """Return a result of `list_leaves` in a form for `are_equal`."""
    return copy_value(leaf) if _has_entries(leaf) or isinstance(leaf, np.ndarray) else leaf


def are_equal(first: Any, second: Any) -> bool:
    """Return whether two leaves have the same value. Objects whose value is unknown must be the same object."""
    if type(first) is not type(second) and not (_has_entries(first) and _has_entries(second)):
        return False
    if _has_entries(first) and _has_entries(second):
        kinds = [(each.shape, each.dtype, each.device, each.requires_grad) for each in (first, second)]
        if kinds[0] != kinds[1]:
            return False
        return torch.equal(first, second) or bool(((first == second) | (first.isnan() & second.isnan())).all())
    if isinstance(first, np.ndarray):
        return first.dtype == second.dtype and np.array_equal(first, second)
    return first is second or (isinstance(first, _SCALARS) and bool(first == second))
