"""Finds copies of the weights that follow them from step to step, as a moving average of the script's own does."""

from __future__ import annotations

import ast
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from quorate.loops._work.own_counts import WEIGHT
from quorate.loops._work.source import LoopCode, describe_node
from quorate.loops._work.stops import has_weight
from quorate.loops._work.variables import Variable, read_attributes
from quorate.loops.script.sharding import get_local, is_sharded

_MOST_ENTRIES = 4096  # of a container that may have a tensor for each parameter
_NEAR = 0.5  # the distance from a parameter, relative to its length, within which a tensor may be its average
_CHANGES = 2  # after which a copy counts as following


def _is_plain_or_sharded(value: Any) -> bool:
    return type(value) in (Tensor, nn.Parameter) or (issubclass(type(value), Tensor) and is_sharded(value))


def _get_part(tensor: Tensor) -> Tensor:
    """Return this process's shard of a tensor, or the tensor itself, whose memory a script may replace."""
    return get_local(tensor) if is_sharded(tensor) else tensor


def _list_tensors(value: Any, depth: int = 0) -> Iterator[Tensor]:
    """Yield the tensors that an object holds; those of an `AveragedModel` are kept right, and so are left out."""
    kind = type(value)
    if _is_plain_or_sharded(value):
        yield _get_part(value)
    elif issubclass(kind, Optimizer | AveragedModel) or depth > 2:
        return
    elif issubclass(kind, nn.Module):
        kept = {id(each) for part in value.modules() if isinstance(part, AveragedModel) for each in part.parameters()}
        yield from (_get_part(each) for each in (*value.parameters(), *value.buffers()) if id(each) not in kept)
    elif kind in (list, tuple, dict, OrderedDict):
        for each in (value.values() if isinstance(value, dict) else value) if len(value) <= _MOST_ENTRIES else ():
            if _is_plain_or_sharded(each):
                yield from _list_tensors(each, depth + 1)
    elif not kind.__module__.startswith("quorate."):
        for each in read_attributes(value).values():
            yield from _list_tensors(each, depth + 1)


class CopyWatch:
    """Compares the copies of one trained parameter from step to step."""

    def __init__(self, model: nn.Module) -> None:
        parameters = [each for each in model.parameters() if _is_plain_or_sharded(each)]
        self._own = {_get_part(each).data_ptr() for each in parameters}
        trained = [_get_part(each) for each in parameters if each.requires_grad and _get_part(each).numel()]
        matrices = [each for each in trained if each.dim() > 1] or trained
        self._parameter = min(matrices, key=Tensor.numel, default=None)
        self._sums: dict[Variable, float] = {}
        self._changes: dict[Variable, int] = {}

    @property
    def has_copies(self) -> bool:
        """Whether any was found."""
        return bool(self._sums)

    @torch.no_grad()
    def look(self, variables: Iterable[tuple[Variable, Any]], counts: bool) -> list[Variable]:
        """Return the variables that have just proved to follow the weights.

        Args:
            variables: A copy that several of them lead to belongs to the first.
            counts: False after an iteration that may have saved a copy, since it has met a condition.
        """
        found = []
        seen: set[int] = set()
        for variable, value in variables:
            copies = [each for each in _list_tensors(value) if each.data_ptr() not in seen and self._is_copy(each)]
            seen.update(each.data_ptr() for each in copies)
            if not copies:
                continue
            total = sum(float(each.double().sum()) for each in copies)
            if counts and self._sums.get(variable, total) != total:
                self._changes[variable] = self._changes.get(variable, 0) + 1
                if self._changes[variable] == _CHANGES:
                    found.append(variable)
            self._sums[variable] = total
        return found

    def _is_copy(self, tensor: Tensor) -> bool:
        parameter = self._parameter
        if parameter is None or tensor.shape != parameter.shape or tensor.data_ptr() in self._own:
            return False
        if tensor.is_meta or not tensor.is_floating_point():
            return False
        return bool((tensor.to(parameter) - parameter).norm() < _NEAR * parameter.norm())


def rank_names(code: LoopCode | None) -> Callable[[tuple[Variable, Any]], int]:
    """Return a key that sorts first the variables that a loop names, and of these `self.ema` before `self`."""
    nodes = () if code is None else ast.walk(code.node)
    named = {ast.unparse(each) for each in nodes if isinstance(each, ast.Name | ast.Attribute)}
    return lambda pair: -len(pair[0].text) * (pair[0].text in named)


def describe_copy(variable: Variable, code: LoopCode | None, weighted_names: Collection[str], asked: bool) -> str:
    """Return a warning about a copy that follows the weights; "" if the script repeats its update already.

    Args:
        asked: Whether the script has asked for the iteration's weight anywhere.
    """
    problem = f"`{variable.text}` follows the weights, like a moving average, but lags, since `split_work` skips steps"
    for statement in () if code is None else _list_simple_statements(code.node.body):
        if any(ast.unparse(each) == variable.text for each in ast.walk(statement) if isinstance(each, ast.expr)):
            assert code is not None
            if has_weight(statement, weighted_names):
                return ""
            repeated = f"for _ in range({WEIGHT}):"
            if isinstance(statement, ast.Expr):
                line = describe_node(statement, code.file)
                return f"{problem}; in place of {line}, write `{repeated} {ast.unparse(statement)}`"
            place = describe_node(statement, code.file).rpartition("` ")[2]
            return f"{problem}; put its update {place} under `{repeated}`"
    return "" if asked else f"{problem}; put its update under `for _ in range({WEIGHT}):`"


def _list_simple_statements(body: Iterable[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements of a body, and those under its `if` and `with`; a loop stays whole."""
    for each in body:
        if isinstance(each, ast.If | ast.With):
            yield from _list_simple_statements([*each.body, *getattr(each, "orelse", ())])
        else:
            yield each
