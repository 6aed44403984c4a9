"""Finds copies of the weights that follow them from step to step, as a moving average of the script's own does."""

from __future__ import annotations

import ast
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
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


def _list_tensors(value: Any, depth: int = 0) -> Iterator[tuple[int, Tensor]]:
    """Yield the tensors that an object holds, each after the number of objects between them.

    Those of an `AveragedModel` are kept right, and so are left out.
    """
    kind = type(value)
    if _is_plain_or_sharded(value):
        yield depth, _get_part(value)
    elif issubclass(kind, Optimizer | AveragedModel) or depth > 2:
        return
    elif issubclass(kind, nn.Module):
        kept = {id(each) for part in value.modules() if isinstance(part, AveragedModel) for each in part.parameters()}
        for each in (*value.parameters(), *value.buffers()):
            if id(each) not in kept:
                yield depth, _get_part(each)
    elif kind in (list, tuple, dict, OrderedDict):
        for each in (value.values() if isinstance(value, dict) else value) if len(value) <= _MOST_ENTRIES else ():
            if _is_plain_or_sharded(each):
                yield from _list_tensors(each, depth + 1)
    elif not kind.__module__.startswith("quorate."):
        for each in read_attributes(value).values():
            yield from _list_tensors(each, depth + 1)


def _is_trainer(variable: Variable, value: Any) -> bool:
    """Return whether an object does more than average, so that its calls must not be repeated."""
    parts = list(read_attributes(value).values())
    parts += [inner for each in parts for inner in read_attributes(each).values()]
    holds_optimizer = any(issubclass(type(each), Optimizer) for each in parts)
    return holds_optimizer or variable.text == "self"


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
        self.trainers: set[Variable] = set()
        """The variables that lead to copies, but also do other things than update them."""

    @property
    def has_copies(self) -> bool:
        """Whether any was found."""
        return bool(self._sums)

    @torch.no_grad()
    def look(self, variables: Iterable[tuple[Variable, Any]], code: LoopCode | None, counts: bool) -> list[Variable]:
        """Return the variables that have just proved to follow the weights.

        Args:
            counts: False after an iteration that may have saved a copy, since it has met a condition.
        """
        found = []
        seen: set[int] = set()
        for variable, held in self._list_holders(variables, code):
            copies = [each for each in held if each.data_ptr() not in seen]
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

    def _list_holders(
        self, variables: Iterable[tuple[Variable, Any]], code: LoopCode | None
    ) -> list[tuple[Variable, list[Tensor]]]:
        """Return the variables that lead to copies, with their copies.

        Several may lead to one copy, and the first should be the one whose method updates it. So those come first that
        the loop names, and of these `ema` before `ema.module`, and before a `saver` that holds `ema`. Trainers
        come last.
        """
        nodes = () if code is None else ast.walk(code.node)
        named = {ast.unparse(each) for each in nodes if isinstance(each, ast.Name | ast.Attribute)}
        holders = []
        for variable, value in variables:
            copies = [(depth, each) for depth, each in _list_tensors(value) if self._is_copy(each)]
            if copies:
                if _is_trainer(variable, value):
                    self.trainers.add(variable)
                is_named = variable.text in named
                is_attribute = is_named and variable.text != variable.root
                nearest = min(depth for depth, _ in copies)
                rank = (variable in self.trainers, not is_named, is_attribute, nearest)
                holders.append((rank, variable, [each for _, each in copies]))
        holders.sort(key=lambda each: each[0])
        return [(variable, copies) for _, variable, copies in holders]

    def _is_copy(self, tensor: Tensor) -> bool:
        parameter = self._parameter
        if parameter is None or tensor.shape != parameter.shape or tensor.data_ptr() in self._own:
            return False
        if tensor.is_meta or not tensor.is_floating_point():
            return False
        return bool((tensor.to(parameter) - parameter).norm() < _NEAR * parameter.norm())


def describe_copy(variable: Variable, code: LoopCode | None, weighted_names: Collection[str], asked: bool) -> str:
    """Return a warning about a copy that follows the weights; "" if the script repeats its update already.

    Args:
        asked: Whether the script has asked for the iteration's weight anywhere.
    """
    problem = f"`{variable.text}` follows the weights, like a moving average, but lags, since `split_work` skips steps"
    repeated = f"for _ in range({WEIGHT}):"
    unplaced = f"{problem}; put its update under `{repeated}`"
    statements = () if code is None else _list_simple_statements(code.node.body)
    uses = [(conditions, each) for conditions, each in statements if _names(each, variable)]
    if code is None or not uses:
        return "" if asked else unplaced
    if any(has_weight(each, weighted_names) for _, each in uses):
        return ""
    # The update runs more often than a validation or a save of the average, so it is under fewer conditions.
    fewest = min(conditions for conditions, _ in uses)
    update, *others = (each for conditions, each in uses if conditions == fewest)
    if others:
        return unplaced
    line = describe_node(update, code.file)
    if isinstance(update, ast.Expr):
        return f"{problem}; in place of {line}, write `{repeated} {ast.unparse(update)}`"
    return f"{problem}; put its update {line.rpartition('` ')[2]} under `{repeated}`"


def _names(statement: ast.stmt, variable: Variable) -> bool:
    return any(ast.unparse(each) == variable.text for each in ast.walk(statement) if isinstance(each, ast.expr))


def _list_simple_statements(body: Iterable[ast.stmt], conditions: int = 0) -> Iterator[tuple[int, ast.stmt]]:
    """Yield the statements that a body runs, each after the number of `if`s around it; a loop stays whole."""
    for each in body:
        if isinstance(each, ast.If):
            yield from _list_simple_statements([*each.body, *each.orelse], conditions + 1)
        elif isinstance(each, ast.With):
            yield from _list_simple_statements(each.body, conditions)
        elif not isinstance(each, ast.FunctionDef):
            yield conditions, each
