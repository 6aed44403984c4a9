"""Observes which statement of a script's loop updates a moving average, and whether it follows the clock."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from os.path import basename
from types import FrameType

import torch
from torch import Tensor

from quorate.loops.script.averages import AverageWatch
from quorate.loops.script.clock import Clock
from quorate.loops.script.module_calls import NextCall
from quorate.loops.source.lines import LineWatch
from quorate.loops.source.statements import LoopCode, describe_node
from quorate.loops.source.variables import Variable, read_names
from quorate.loops.work.own_counts import WEIGHT
from quorate.loops.work.stops import has_weight
from quorate.loops.work.weights import Weight

_PATIENCE = 32  # steps in which an update is waited for
_REPEATED = f"for _ in range({WEIGHT}):"


class UpdateWatch:
    """Compares a moving average before and after each statement of the loop's body, until it has changed.

    Args:
        name: The expression by which the script reaches the average.
    """

    def __init__(self, name: str, averages: AverageWatch, code: LoopCode | None, clock: Clock, weight: Weight) -> None:
        self._name = name
        self._root = Variable(name).root
        self._averages = averages
        self._code = code
        self._clock = clock
        self._weight = weight
        self._statements = [] if code is None else list(_list_simple_statements(code.node.body))
        self._lines = LineWatch(self._begin_line)
        self._call = NextCall()
        self._steps = 0
        self._statement: ast.stmt | None = None
        self._sample: Tensor | None = None
        self._made = 0
        self._reads = 0
        self._updates: list[ast.stmt] = []
        self._does_more = False  # whether an update's statement also runs a model, or makes a step
        self._has_read_weight = False

    def begin_step(self, frame: FrameType) -> None:
        """Follow the frame of the loop."""
        self._steps += 1
        self._statement = None
        self._lines.start([frame] if self._statements else [])

    def stop(self) -> None:
        """Release the frame."""
        self._lines.stop()
        self._call.cancel()

    @property
    def is_done(self) -> bool:
        """Whether the update has been seen, or can't be."""
        return bool(self._updates) or self._steps >= _PATIENCE or not self._lines.frames

    def _begin_line(self, frame: FrameType) -> None:
        line = frame.f_lineno
        statement = next((each for each in self._statements if each.lineno <= line <= (each.end_lineno or 0)), None)
        if statement is self._statement:
            return
        sample = self._read_sample(frame)
        if self._statement is not None and _differ(sample, self._sample):
            self._updates.append(self._statement)
            self._does_more |= self._call.has_come or self._clock.made != self._made
            self._has_read_weight |= self._weight.reads != self._reads
        self._statement = statement
        self._sample = sample
        self._made = self._clock.made
        self._reads = self._weight.reads
        self._call.wait()

    def _read_sample(self, frame: FrameType) -> Tensor | None:
        copies = self._averages.list_copies([(self._root, read_names(frame).get(self._root))])
        return next((self._averages.sample(each) for each in copies if each.name == self._name), None)

    def describe(self) -> str:
        """Return a warning if the average lags behind the clock, and otherwise ""."""
        problem = f"`{self._name}` follows the weights, like a moving average, but lags, since `split_work` skips steps"
        unplaced = f"{problem}; put its update under `{_REPEATED}`"
        if self._code is None or not self._updates:
            return "" if self._weight.was_read else unplaced
        if self._has_read_weight or self._gets_weight(self._code):
            return ""
        update = self._updates[0]
        if self._does_more or any(each is not update for each in self._updates):
            return unplaced
        if isinstance(update, ast.Expr):
            line = describe_node(update, self._code.file)
            return f"{problem}; in place of {line}, write `{_REPEATED} {ast.unparse(update)}`"
        return f"{problem}; put its update at {basename(self._code.file)}:{update.lineno} under `{_REPEATED}`"

    def _gets_weight(self, code: LoopCode) -> bool:
        """Return whether the update depends on an earlier result of `iteration_weight`, as by `decay ** weight`."""
        names: set[str] = set()
        for each in ast.walk(code.node):
            if isinstance(each, ast.Assign) and has_weight(each.value, names):
                names.update(_list_names(each.targets))
        names.discard("_")
        uses = [each for each in self._statements if self._root in _list_names([each]) and isinstance(each, ast.Expr)]
        return self._weight.was_read and any(has_weight(each, names) for each in (*self._updates, *uses))


def _differ(first: Tensor | None, second: Tensor | None) -> bool:
    return first is not None and second is not None and not torch.equal(first, second)


def _list_names(nodes: Iterable[ast.AST]) -> set[str]:
    return {each.id for node in nodes for each in ast.walk(node) if isinstance(each, ast.Name)}


def _list_simple_statements(body: Iterable[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements that a body runs; a loop stays whole."""
    for each in body:
        if isinstance(each, ast.If):
            yield from _list_simple_statements([*each.body, *each.orelse])
        elif isinstance(each, ast.With | ast.Try):
            yield from _list_simple_statements(each.body)
        elif not isinstance(each, ast.FunctionDef):
            yield each
