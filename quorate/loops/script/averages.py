"""Finds a script's moving averages of the weights, such as a momentum teacher, by what they do.

An update `average += share * (weights - average)` moves a tensor straight towards the weights, and not all the way.
A second trained network, a batch of the same shape or a saved copy does not move like that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from quorate.core.torch_internals import CHILD_TABLE
from quorate.loops.script.reachable import read_attributes
from quorate.loops.script.sharding import get_local, is_sharded
from quorate.loops.script.variables import has_values

_MOST_ENTRIES = 4096  # of a container that may have a tensor for each parameter
_FEW_ENTRIES = 16  # of one that may have other objects, such as callbacks
_DEEPEST = 4  # attributes and entries between a variable and an average
_MOST_OBJECTS = 4000
_SAMPLED = 256  # entries of a tensor that are compared
_STRAIGHT = 0.99  # the least cosine between a change and the way to the weights
_ROUGHLY_STRAIGHT = 0.9  # the same in half precision
_REACHED = 1e-3  # of a change; a tensor that ends so near the weights is a plain copy
_UPDATES = 2  # in a row, after which a tensor counts as an average
_FIRST_STEPS = 4
_DENSE_STEPS = 32  # that are all looked at once a tensor moves; libraries update as rarely as in every tenth
_SPARSE = 8  # later, the looks are this many steps apart, or that part of the steps so far
_SKIPPED = (type, ModuleType, FunctionType, Optimizer, DataLoader, Dataset, str, int, float)

Variables = Iterable[tuple[str, Any]]


class Copy(NamedTuple):
    """A module, a container or a single tensor that has the shape of the model's weights.

    Args:
        name: The shortest expression by which the script reaches it.
        tensors: Its tensors, or this process's shards of them.
    """

    name: str
    holder: Any
    tensors: list[Tensor]


def _is_tensor(value: Any) -> bool:
    kind = type(value)  # `isinstance` could run the code of any object
    if kind in (Tensor, nn.Parameter):
        return value.layout == torch.strided and not value.is_meta and not value.is_nested and has_values(value)
    return issubclass(kind, Tensor) and is_sharded(value)


def _list_members(value: Any) -> list[tuple[str, Any]]:
    """Return the entries or attributes of an object, each after the text that selects it."""
    kind = type(value)
    if issubclass(kind, dict):
        entries = dict.items(value) if dict.__len__(value) <= _MOST_ENTRIES else ()
        return [(f"[{key!r}]" if type(key) in (str, int) else "[...]", each) for key, each in entries]
    if kind in (list, tuple):
        return [(f"[{at}]", each) for at, each in enumerate(value)] if len(value) <= _MOST_ENTRIES else []
    if issubclass(kind, _SKIPPED) or str(kind.__module__).startswith("quorate."):
        return []
    return [(f".{key}", each) for key, each in read_attributes(value).items()]


def _list_holders(variables: Variables) -> Iterator[Copy]:
    """Yield the modules, containers of tensors and single tensors that variables lead to, the nearest first."""
    queue = deque((name, value, 0) for name, value in variables if not name.startswith("__"))
    seen: dict[int, Any] = {}
    while queue and len(seen) < _MOST_OBJECTS:
        name, value, depth = queue.popleft()
        if id(value) in seen or issubclass(type(value), _SKIPPED):
            continue
        seen[id(value)] = value
        if _is_tensor(value):
            yield Copy(name, value, [value])
            continue
        if issubclass(type(value), nn.Module):
            if CHILD_TABLE in read_attributes(value):  # or else it is half constructed
                tensors = list(filter(_is_tensor, (*value.parameters(), *value.buffers())))
                yield Copy(name, value, tensors)
            members = [each for each in _list_members(value) if not each[0].startswith("._")]
        else:
            members = _list_members(value)
        if issubclass(type(value), dict | list | tuple):
            if tensors := [each for _, each in members if _is_tensor(each)]:
                yield Copy(name, value, tensors)
            members = [each for each in members if not _is_tensor(each[1])] if len(members) <= _FEW_ENTRIES else []
        if depth < _DEEPEST:
            queue.extend((name + text, each, depth + 1) for text, each in members)


class AverageWatch:
    """Compares one trained parameter with the script's tensors of its shape, in the first steps and later at times."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        parameters = list(filter(_is_tensor, model.parameters()))
        self._trained = [each for each in parameters if each.requires_grad and get_local(each).numel()]
        matrices = [each for each in self._trained if each.dim() > 1] or self._trained
        self._probe = min(matrices, key=Tensor.numel, default=None)
        sizes = [get_local(each).numel() for each in parameters]
        self._flat_shape = (sum(sizes),)  # that of `parameters_to_vector`
        self._offset = sum(sizes[: next((at for at, each in enumerate(parameters) if each is self._probe), 0)])
        self._steps = 0
        self._looked_at = 0
        self._dense_until = _FIRST_STEPS
        self._weights: Tensor | None = None
        self._samples: dict[str, Tensor] = {}
        self._updates: dict[str, int] = {}
        self._found: dict[str, Any] = {}  # the holders, by name

    def end_step(self, list_variables: Callable[[], Variables]) -> list[Copy]:
        """Look at the script's variables if that is due, and return the averages that are thereby found."""
        self._steps += 1
        distance = self._steps - self._looked_at
        is_dense = self._steps <= self._dense_until
        if not is_dense and distance < max(_SPARSE, self._steps // _SPARSE):
            return []
        self._looked_at = self._steps
        copies = [each for each in self.list_copies(list_variables()) if not self._is_found(each)]
        samples = {each.name: self.sample(each) for each in copies}
        before, self._samples = self._samples, samples
        if not copies or self._probe is None:
            return []
        weights = _sample(get_local(self._probe))
        targets = [weights] if self._weights is None else [weights, self._weights]  # an update may precede the step
        self._weights = weights
        if self._steps <= _FIRST_STEPS:
            self._dense_until = _DENSE_STEPS
        found = []
        for copy in copies:
            old = before.get(copy.name)
            new = samples[copy.name]
            if old is None or old.shape != new.shape or torch.equal(old, new):
                continue
            if not is_dense:
                self._dense_until = self._steps + _DENSE_STEPS
                continue
            is_narrow = any(each.element_size() < 4 for each in self._list_parts(copy))
            least = _ROUGHLY_STRAIGHT if is_narrow else _STRAIGHT
            follows = any(_has_followed(*rows, targets, least) for rows in zip(old, new, strict=True))
            self._updates[copy.name] = self._updates.get(copy.name, 0) + 1 if follows else 0
            if self._updates[copy.name] >= _UPDATES:
                self._found[copy.name] = copy.holder
                found.append(copy)
        return found

    @property
    def has_averages(self) -> bool:
        """Whether any has been found."""
        return bool(self._found)

    def list_averages(self, variables: Variables) -> list[Copy]:
        """Return the averages that were found, as far as some variables lead to them."""
        return list(filter(self._is_found, self.list_copies(variables)))

    def list_outside(self, copy: Copy) -> list[Tensor]:
        """Return those tensors of a copy that are not the model's, and can be written."""
        inside = {get_local(each).data_ptr() for each in (*self._model.parameters(), *self._model.buffers())}
        tensors = [each for each in copy.tensors if each.data_ptr() not in inside]
        return [each for each in tensors if not each.is_inference() and 0 not in each.stride()]

    def _is_found(self, copy: Copy) -> bool:
        # A script may pass one object around under several names, or bind a new one to one name in each step.
        return copy.name in self._found or any(copy.holder is each for each in self._found.values())

    def list_copies(self, variables: Variables) -> list[Copy]:
        """Return what may follow the weights, with only those tensors whose shapes the model has, too."""
        if self._probe is None:
            return []
        shapes = {get_local(each).shape for each in self._model.parameters() if _is_tensor(each)}
        shapes.update(get_local(each).shape for each in self._model.buffers() if _is_tensor(each))
        seen = {get_local(each).data_ptr() for each in self._trained}
        copies = []
        for found in _list_holders(variables):
            tensors = [each for each in map(get_local, found.tensors) if each.data_ptr() not in seen]
            copy = found._replace(tensors=[each for each in tensors if each.shape in (*shapes, self._flat_shape)])
            if self._list_parts(copy):
                seen.update(each.data_ptr() for each in copy.tensors)
                copies.append(copy)
        return copies

    def _list_parts(self, copy: Copy) -> Sequence[Tensor]:
        """Return those parts of a copy that may stand for the compared parameter."""
        assert self._probe is not None
        probe = get_local(self._probe)
        parts = []
        for each in filter(torch.is_floating_point, copy.tensors):
            if each.shape == probe.shape:
                parts.append(each)
            elif each.shape == self._flat_shape:
                parts.append(each[self._offset :][: probe.numel()])
        return parts

    def sample(self, copy: Copy) -> Tensor:
        """Return some entries of each of these parts, in host memory, as (parts, entries)."""
        return torch.stack([_sample(each) for each in self._list_parts(copy)])


def _sample(tensor: Tensor) -> Tensor:
    stride = max(1, tensor.numel() // _SAMPLED)
    return tensor.flatten()[::stride].to("cpu", torch.float64, copy=True).nan_to_num()


def _has_followed(old: Tensor, new: Tensor, targets: Sequence[Tensor], least_cosine: float) -> bool:
    """Return whether some entries have moved straight towards one of the targets, but have reached none."""
    has_moved = old != new  # in half precision, the smaller changes are lost
    change = (new - old)[has_moved]
    for target in targets:
        if (new - target).norm() <= _REACHED * change.norm():
            return False
    for target in targets:
        way = (target - old)[has_moved]
        if functional.cosine_similarity(change, way, dim=0, eps=1e-30) > least_cosine and change.norm() < way.norm():
            return True
    return False
