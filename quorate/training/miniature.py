"""A copy of an optimizer whose tensors are cut to a few entries, so that its steps cost and change nothing.

Its constructor can't be called, since its arguments are unknown. `copy.deepcopy` would copy a whole model, and drop all
attributes but `state`, `param_groups` and `defaults`.
"""

from __future__ import annotations

import copy
import random
from collections import OrderedDict
from collections.abc import Collection
from enum import Enum
from functools import partial
from math import prod
from types import MethodType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from quorate.core.torch_internals import HOOK_TABLE

_MOST_OBJECTS = 500_000  # an optimizer may refer to a trainer, and so to its data
_LARGEST_TABLE = 1 << 16  # entries
_GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)


def list_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all groups."""
    return [each for group in optimizer.param_groups for each in group["params"]]


def make_miniature(optimizer: Optimizer, width: int | None, keeps_state: bool, entries: int = 0) -> Optimizer:
    """Return a copy of an optimizer and of all that it refers to, without its hooks.

    Args:
        width: The entries to keep in each dimension of a tensor; None keeps all.
        keeps_state: Whether to copy the state of the parameters, too.
        entries: The fewest entries to keep of a tensor, for which its width grows.
    """
    copier = _Copier(width, keeps_state, entries)
    miniature = copier.copy_optimizer(optimizer)
    if not copier.table_shapes:
        return miniature
    return _Copier(width, keeps_state, entries, copier.table_shapes).copy_optimizer(optimizer)


def _get_values(tensor: Any) -> Tensor:
    values: Any = tensor.detach()
    local: Tensor = values.to_local() if hasattr(values, "to_local") else values  # a shard of FSDP2
    return local


def _is_plain_object(value: Any) -> bool:
    """Return whether an object consists of its attributes, and has neither an identity nor resources."""
    kind: Any = type(value)
    if kind.__new__ is not object.__new__ or hasattr(kind, "__del__") or isinstance(value, Enum):
        return False
    return bool(getattr(value, "__dict__", None))


def _can_be_cut(parameter: Tensor, state: Any) -> bool:
    """Return whether a state stays valid when it is cut. With blocks of codes, a kernel could read past their end."""
    if not isinstance(state, dict):
        return False
    tensors = [each for each in state.values() if not isinstance(each, int | float | None)]
    return all(type(each) is Tensor and each.shape in (parameter.shape, ()) for each in tensors)


class _Copier:
    """Copies each object once; see `make_miniature` for the other arguments.

    A kernel may read a fixed number of entries of a table, such as the 256 values of 8-bit codes, so a table must stay
    whole. A vector that belongs to no parameter may be such a table, or a copy of a bias. So all tensors of its shape
    stay whole.

    Args:
        whole: The shapes of the tensors that are not cut.
    """

    def __init__(self, width: int | None, keeps_state: bool, entries: int, whole: Collection[torch.Size] = ()) -> None:
        self._whole = whole
        self._shapes: set[torch.Size] = set()  # of the parameters
        self._parameters: set[int] = set()  # their `id`
        self._of_parameters: set[int] = set()  # the same, with the tensors in their states
        self.table_shapes: set[torch.Size] = set()
        """Those of the possible tables that were copied."""
        self._width = width
        self._entries = entries
        self._keeps_state = keeps_state
        self._copies: dict[int, Any] = {}
        self._originals: list[Any] = []  # keeps their `id` from being used again

    def copy_optimizer(self, optimizer: Optimizer) -> Optimizer:
        """Return the copy of an optimizer."""
        parameters = list_parameters(optimizer)
        self._shapes = {_get_values(each).shape for each in parameters}
        self._parameters = set(map(id, parameters))
        self._of_parameters = set(self._parameters)
        for each in parameters:
            if isinstance(state := optimizer.state.get(each), dict) and _can_be_cut(each, state):
                self._of_parameters.update(map(id, state.values()))
        self.copy(parameters)  # first, since a dictionary may have their `id` as keys
        miniature: Optimizer = self.copy(optimizer)
        return miniature

    def copy(self, value: Any) -> Any:
        """Return the copy of a value, or the value itself if it can't be copied, such as a function or a file."""
        if id(value) in self._copies:
            return self._copies[id(value)]
        if type(value) is int and value in self._copies:
            return id(self._copies[value])
        if isinstance(value, Tensor):
            return self._remember(value, self._cut(value))
        if isinstance(value, _GENERATORS):
            return self._remember(value, copy.deepcopy(value))
        if isinstance(value, MethodType):
            return MethodType(value.__func__, self.copy(value.__self__))
        if isinstance(value, partial):
            return partial(self.copy(value.func), *self.copy(value.args), **self.copy(value.keywords))
        if type(value) in (tuple, set):
            return type(value)(map(self.copy, value))
        if isinstance(value, list):
            items = self._remember(value, [])
            items.extend(map(self.copy, value))
            return items
        if isinstance(value, dict):
            return self._copy_entries(value, list(value))
        if _is_plain_object(value):
            return self._copy_object(value)
        return value

    def _remember(self, original: Any, made: Any) -> Any:
        if len(self._originals) > _MOST_OBJECTS:
            raise ValueError("it refers to too many objects")
        self._originals.append(original)
        self._copies[id(original)] = made
        return made

    def _cut(self, tensor: Any) -> Tensor:
        values = _get_values(tensor)
        width = None if values.shape in self._whole else self._width
        may_be_table = id(tensor) not in self._of_parameters and not hasattr(tensor, "to_local")
        may_be_table &= values.dim() == 1 or values.shape not in self._shapes
        if width and may_be_table and width < max(values.shape, default=0) and values.numel() <= _LARGEST_TABLE:
            self.table_shapes.add(values.shape)
        while width and prod(min(width, each) for each in values.shape) < min(self._entries, values.numel()):
            width *= 2
        values = values[(slice(width),) * values.dim()].clone(memory_format=torch.contiguous_format)
        made: Tensor = values.requires_grad_(tensor.requires_grad)
        if isinstance(tensor, nn.Parameter):
            made = nn.Parameter(values, tensor.requires_grad)
        self._remember(tensor, made)
        if id(tensor) in self._parameters or isinstance(tensor, nn.Parameter):
            # Those of other tensors describe their memory, as `is_paged` does, which a clone doesn't share.
            vars(made).update(self.copy(vars(tensor)))
        return made

    def _copy_entries(self, table: dict[Any, Any], keys: list[Any]) -> Any:
        made = self._remember(table, copy.copy(table))  # which keeps the factory of a `defaultdict`
        made.clear()
        for key in keys:
            made[self.copy(key)] = self.copy(table[key])
        return made

    def _keeps(self, key: Any, state: Any) -> bool:
        """Return whether to copy an entry of an optimizer's `state`; one that is no parameter's may be a counter."""
        return not isinstance(key, Tensor) or (self._keeps_state and _can_be_cut(key, state))

    def _copy_object(self, value: Any) -> Any:
        made = self._remember(value, object.__new__(type(value)))
        attributes = dict(vars(value))
        if isinstance(value, Optimizer):
            attributes.pop("step", None)  # a scheduler has put a function there that steps the original
            attributes |= {name: OrderedDict() for name in attributes if name.endswith(HOOK_TABLE)}
            state = attributes.get("state", {})
            if id(state) not in self._copies:
                self._copy_entries(state, [key for key in state if self._keeps(key, state[key])])
        vars(made).update(self.copy(attributes))
        return made
