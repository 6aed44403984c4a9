"""Makes the workers' optimizers equal, so that equal gradients mean equal steps.

Plain running means are averaged. The mean of other states is no valid state, as with 8-bit codes and their scales, or
with moments that are scaled by a worker's own step size. One worker's state then replaces those of all.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from quorate.loops.node.replicas import Replicas
from quorate.loops.script.pieces import allocate, describe_type
from quorate.loops.script.sharding import get_local, is_sharded
from quorate.loops.step.added_momentum import drop_waiting_steps
from quorate.training.miniature import list_parameters

_DEEPEST = 6  # levels of containers within a state
_RATES = ("lr", "initial_lr")  # which `SharedRates` compares


def _walk(holder: Any, keys: Sequence[Any], path: str, depth: int) -> Iterator[tuple[str, Any, Any]]:
    """Yield the path, container and key of each plain tensor and number below some keys of a container."""
    for number, key in enumerate(keys):
        value = holder[key]
        name = f"{path}/{key if isinstance(key, str) else number}"
        if isinstance(value, nn.Parameter | nn.Module | Optimizer) or callable(value) or depth > _DEEPEST:
            continue
        if isinstance(value, Tensor) and value.is_sparse:  # SGD's momentum, with other rows on each worker
            holder[key] = value.to_dense()
        if hasattr(value, "__tensor_flatten__") and not is_sharded(value):  # such as torchao's quantised states
            yield from _walk(vars(value), value.__tensor_flatten__()[0], name, depth + 1)
        elif isinstance(value, Tensor) or (isinstance(value, int | float) and not isinstance(holder, tuple)):
            yield name, holder, key
        elif isinstance(value, list | tuple):
            yield from _walk(value, range(len(value)), name, depth + 1)
        else:
            inner = value if isinstance(value, dict) else getattr(value, "__dict__", {})
            yield from _walk(inner, list(inner), name, depth + 1)


class _Part:
    """The tensors and numbers of one parameter's state, or of another dictionary."""

    def __init__(self, table: dict[Any, Any], keys: Sequence[Any] | None = None) -> None:
        found = sorted(_walk(table, list(table) if keys is None else keys, "", 0), key=lambda each: each[0])
        self._places = {path: (holder, key) for path, holder, key in found}
        values = {path: holder[key] for path, holder, key in found}
        self.tensors = {path: get_local(each) for path, each in values.items() if isinstance(each, Tensor)}
        self.numbers = {path: each for path, each in values.items() if path not in self.tensors}
        self._is_plain = all(type(each) in (Tensor, int, float, bool) for each in table.values())

    def describe(self) -> dict[str, Any]:
        """Return its form and its numbers as JSON values."""
        tensors = {path: [describe_type(each), each.is_cpu] for path, each in self.tensors.items()}
        return {"tensors": tensors, "numbers": self.numbers, "is_plain": self._is_plain}

    def write_numbers(self, numbers: dict[str, Any]) -> None:
        """Overwrite those numbers that it has."""
        for path in numbers.keys() & self.numbers.keys():
            holder, key = self._places[path]
            holder[key] = numbers[path]


def _list_types(description: dict[str, Any]) -> dict[str, Any]:
    return {path: kind for path, (kind, _) in description["tensors"].items()}


class EqualOptimizers:
    """An optimizer, after those that wrap it, and the keys of its parameter groups that are state, not settings."""

    def __init__(self, layers: Sequence[Optimizer]) -> None:
        self.layers = layers
        self._written: set[str] = set()
        self._groups: list[dict[str, Any]] = []

    def begin_update(self) -> None:
        """Remember the parameter groups."""
        self._groups = [dict(each) for each in self.layers[-1].param_groups]

    def end_update(self) -> None:
        """Note the keys that the update has changed."""
        for group, before in zip(self.layers[-1].param_groups, self._groups, strict=False):
            self._written.update(key for key, each in group.items() if before.get(key) is not each)

    def equalize(self, replicas: Replicas, averages: bool = True, first: int = 0) -> None:
        """See `equalize_optimizer`."""
        equalize_optimizer(self.layers, replicas, self._written, averages, first)


def equalize_optimizer(
    layers: Sequence[Optimizer],
    replicas: Replicas,
    written: Collection[str] = (),
    averages: bool = True,
    first: int = 0,
) -> None:
    """Give all workers the same state of an optimizer and of its wrappers; all must call this.

    Args:
        written: The keys of the parameter groups that hold state; the script's settings stay as they are.
        averages: Whether to take the mean where that is valid, and not the state of the first worker that has one.
        first: The rank that counts as the first worker.
    """
    keys = {key for each in replicas.gather_json(sorted(written)) for key in each}
    for optimizer in layers:
        drop_waiting_steps(optimizer)
        have_differed = _equalize_common_state(optimizer, replicas, keys, first)
        _equalize_parameters_state(optimizer, replicas, averages and not have_differed, first)


def _equalize_common_state(optimizer: Optimizer, replicas: Replicas, written: set[str], first: int) -> bool:
    """Copy what the first worker's groups and attributes hold, such as a step size; return whether any has differed."""
    parts = []
    for group in optimizer.param_groups:
        keys = [key for key, each in group.items() if key in written or isinstance(each, Tensor)]
        parts.append(_Part(group, [key for key in keys if key not in _RATES]))
    parts.append(_Part(optimizer.state, [key for key in optimizer.state if not isinstance(key, Tensor)]))
    # A whole number among the attributes may be the worker's rank, and an object may be the script's.
    attributes = vars(optimizer)
    names = [name for name, each in attributes.items() if isinstance(each, float | Tensor | list | dict)]
    parts.append(_Part(attributes, [name for name in names if name not in ("state", "param_groups", "defaults")]))
    have_differed = False
    tensors = []
    gathered = replicas.gather_json([each.describe() for each in parts])
    for part, found in zip(parts, zip(*gathered, strict=True), strict=True):
        have_differed |= any(each["numbers"] != found[first]["numbers"] for each in found)
        part.write_numbers(found[first]["numbers"])
        types = [_list_types(each) for each in found]
        tensors += [part.tensors[path] for path, kind in types[0].items() if all(x.get(path) == kind for x in types)]
    different = replicas.find_different(tensors)
    replicas.overwrite(different, first)
    return have_differed or bool(different)


def _equalize_parameters_state(optimizer: Optimizer, replicas: Replicas, averages: bool, first: int) -> None:
    parameters = list_parameters(optimizer)
    gathered = replicas.gather_json([_Part(optimizer.state.get(each, {})).describe() for each in parameters])
    averaged: list[Tensor] = []
    copied: dict[int, list[Tensor]] = {}
    for parameter, found in zip(parameters, zip(*gathered, strict=True), strict=True):
        sizes = [len(each["tensors"]) + len(each["numbers"]) for each in found]
        source = first if sizes[first] == max(sizes) else sizes.index(max(sizes))
        wanted = found[source]
        has_one_form = min(sizes) == max(sizes) and all(_list_types(each) == _list_types(wanted) for each in found)
        if not has_one_form and not wanted["is_plain"]:  # only the optimizer can make it, so it begins anew
            optimizer.state.pop(parameter, None)
            continue
        if not has_one_form and replicas.node.rank != source:
            optimizer.state[parameter] = _allocate_state(wanted, parameter)
        if averages and has_one_form:
            _average_quantised(optimizer.state.get(parameter, {}), replicas)
        part = _Part(optimizer.state.get(parameter, {}))
        part.write_numbers(wanted["numbers"])
        tensors = list(part.tensors.values())
        is_linear = wanted["is_plain"] and all(each.is_floating_point() or each.is_complex() for each in tensors)
        if averages and has_one_form and is_linear:
            averaged += tensors
        else:
            copied.setdefault(source, []).extend(tensors)
    replicas.average(replicas.find_different(averaged), 1 / replicas.node.size)
    for source, tensors in copied.items():
        replicas.broadcast(tensors, source)


def _average_quantised(state: dict[str, Any], replicas: Replicas) -> None:
    """Average the moments that can decode themselves, as torchao's; one worker's zeros could stay 0 in so few bits."""
    for name in sorted(state):
        if hasattr(state[name], "__tensor_flatten__") and "dequantize" in vars(type(state[name])):
            values = state[name].dequantize()
            replicas.average([values], 1 / replicas.node.size)
            state[name].copy_(values)


def _allocate_state(description: dict[str, Any], parameter: Tensor) -> dict[str, Any]:
    """Return a plain state with another worker's numbers, and with zeros like its tensors."""
    state = dict(description["numbers"])
    for path, (kind, is_cpu) in description["tensors"].items():
        state[path] = allocate(kind, "cpu" if is_cpu else parameter.device)
        if state[path].shape == parameter.shape:  # fused kernels need the parameter's memory format
            state[path] = state[path].new_empty_strided(parameter.shape, parameter.stride()).zero_()
    return {path.removeprefix("/"): each for path, each in state.items()}
