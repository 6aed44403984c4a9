"""Reads from a loop's source at which counts it does something, as in `if step % 100 == 0`, so that none is skipped.

A subclass of `int` could tell that at run time, but would end up in checkpoints, which `torch.load` then refuses. It
would also miss conditions that only rank 0 reaches. Nothing of the script is called here, except `len` and properties.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import operator
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from types import FrameType
from typing import Any, NamedTuple

_OPERATORS: Mapping[type, Any] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
}
_PURE = (len, int, round, min, max)
_CONTAINERS, _MOST_VALUES = (list, tuple, set, frozenset, dict, range), 10_000
_BATCH = re.compile(r"accumulat|accum_(steps|iter)|grad_accum|batch_size|micro_steps", re.IGNORECASE)
_VALIDATION = re.compile(r"val|test", re.IGNORECASE)
_PROCESSES = re.compile(r"world_size|num_processes|n(um)?_?gpus", re.IGNORECASE)
_DEEPEST = 3  # calls through which a count is followed
SHORTEST_PERIOD = 5  # steps; to stop more often, as for a log of each step, would leave little gain
INDEX, STEPS, OWN = "index", "steps", "own"


class Stop(NamedTuple):
    """Iterations that must run: those whose count is `at`, or that plus a multiple of `period`.

    Args:
        counter: `INDEX` for the number that the pass yields, `STEPS` for the clock after the iteration's step, or `OWN`
            for one that does not follow the clock.
        period: 0 for a single iteration.
        line: Where the script has it, and its text.
    """

    counter: str
    at: int
    period: int = 0
    line: str = ""

    def count_before(self, count: int) -> int | None:
        """Return how far the next such count is from `count` on; None if there is none."""
        if self.period:
            return (self.at - count) % self.period
        return self.at - count if self.at >= count else None


class _Count(NamedTuple):
    """The value `(counter + offset) // divisor`, modulo `period` unless that is 0."""

    counter: str
    offset: int = 0
    divisor: int = 1
    period: int = 0


_UNKNOWN = object()  # a variable that the loop sets; None may also be an interval that is turned off
_DERIVED = object()  # a number that depends on the clock in a way that `_Count` can't hold


def _follows_clock(value: Any) -> bool:
    return value is _DERIVED or (isinstance(value, _Count) and value.counter != OWN)


def _compute(kind: type, left: Any, right: Any) -> Any:
    if isinstance(right, _Count) and kind is ast.Add:
        left, right = right, left
    if isinstance(left, _Count) and not left.period and _is_whole(right):
        right = int(right)
        if kind is ast.Mod and right > 0:
            return left._replace(period=right)
        if kind in (ast.Add, ast.Sub):
            return left._replace(offset=_OPERATORS[kind](left.offset, right * left.divisor))
        if kind is ast.FloorDiv and right > 0:
            return left._replace(divisor=left.divisor * right)
    if isinstance(left, int | float) and isinstance(right, int | float):
        return _OPERATORS[kind](left, right)
    return _DERIVED if _follows_clock(left) or _follows_clock(right) else None


@lru_cache(maxsize=16)
def _parse(text: str) -> ast.Module:
    return ast.parse(text)


def _read_tree(file: str) -> ast.Module:
    with suppress(SyntaxError):  # the file has changed, or is a notebook's cell with magics
        return _parse("".join(linecache.getlines(file)))
    return _parse("")


class _Reader(ast.NodeVisitor):
    """Collects the stops of some statements; None stands for an unknown value.

    Args:
        variables: The values of the script's variables, by their source text.
        loop: The object whose `steps` is the clock.
    """

    def __init__(self, file: str, variables: dict[str, Any], loop: object, depth: int = 0) -> None:
        self._file = file
        self._variables = variables
        self._loop = loop
        self._depth = depth
        self.stops: list[Stop] = []
        self.unknown: list[str] = []
        """The conditions on a count whose stops are not known."""

    def describe(self, node: ast.expr | ast.stmt | ast.keyword) -> str:
        """Return a node's text and place."""
        return f"`{ast.unparse(node)}` at {os.path.basename(self._file)}:{node.lineno}"

    def evaluate(self, node: ast.expr) -> Any:
        """Return the value of an expression of variables and arithmetic."""
        with suppress(Exception):  # of a missing key, or of any property
            return self._evaluate(node)
        return None

    def _evaluate(self, node: ast.expr) -> Any:
        match node:
            case ast.Constant(value):
                return value
            case ast.Name() | ast.Attribute() if ast.unparse(node) in self._variables:
                return self._variables[ast.unparse(node)]
            case ast.Attribute(owner, "steps") if self.evaluate(owner) is self._loop:
                return _Count(STEPS)
            case ast.Attribute(owner, name):
                return getattr(self.evaluate(owner), name)
            case ast.Subscript(owner, ast.Constant(str(key))) if isinstance(self.evaluate(owner), Mapping):
                return self.evaluate(owner).get(key)
            case ast.BinOp(left, kind, right):
                return _compute(type(kind), self.evaluate(left), self.evaluate(right))
            case ast.IfExp(test, value) if self.evaluate(test) is self._loop:
                return self.evaluate(value)
            case ast.Call(function, arguments) if any(self.evaluate(function) is each for each in _PURE):
                values = [self.evaluate(each) for each in arguments]
                return None if any(isinstance(each, _Count) for each in values) else self.evaluate(function)(*values)
        return None

    def visit_Assign(self, node: ast.Assign) -> None:
        self.generic_visit(node)
        value = self.evaluate(node.value)
        for target in node.targets:
            self._variables[ast.unparse(target)] = _UNKNOWN if value is None else value

    def visit_AugAssign(self, node: ast.AugAssign) -> None:
        self.generic_visit(node)
        count = self.evaluate(node.target)
        if isinstance(count, _Count) and count.counter != OWN:
            self._variables[ast.unparse(node.target)] = _compute(type(node.op), count, self.evaluate(node.value))

    def visit_If(self, node: ast.If) -> None:
        tests = [node.test]
        for test in tests:
            if isinstance(test, ast.BoolOp):
                tests += test.values
            elif isinstance(test, ast.UnaryOp):
                tests.append(test.operand)
            else:
                self._read_test(test)
        for statement in (*node.body, *node.orelse):
            self.visit(statement)

    def _read_test(self, test: ast.expr) -> None:
        known = len(self.stops)
        self._add(test, test, 0)  # as in `if not step % 100`
        self.visit(test)
        if len(self.stops) == known and self._selects_counts(test):
            self.unknown.append(self.describe(test))

    def _selects_counts(self, test: ast.expr) -> bool:
        """Return whether a test may single out some counts; a comparison by size holds for later ones, too."""
        match test:
            case ast.BinOp(_, ast.Mod(), period) if self._is_off(period):
                return False
            case ast.BinOp(op=ast.Mod() | ast.BitAnd()):
                return _follows_clock(self.evaluate(test))
            case ast.Compare(ast.BinOp(op=ast.Mod()) as remainder):
                return self._selects_counts(remainder)
            case ast.Compare(left, [ast.Eq() | ast.NotEq() | ast.In() | ast.NotIn()], [right]):
                return not self._is_off(right) and any(_follows_clock(self.evaluate(each)) for each in (left, right))
            case ast.Call(_, arguments):
                return any(_follows_clock(self.evaluate(each)) for each in arguments)
        return False

    def _is_off(self, setting: ast.expr) -> bool:
        """Return whether a variable turns its condition off, as None, 0 or an empty list do."""
        if not isinstance(setting, ast.Name | ast.Attribute):
            return False
        value = self.evaluate(setting)
        return value is None or (_is_whole(value) and value <= 0) or (type(value) in _CONTAINERS and not value)

    def visit_Compare(self, node: ast.Compare) -> None:
        self.generic_visit(node)
        for side, other in ((node.left, node.comparators[0]), (node.comparators[0], node.left)):
            values = self.evaluate(other)
            if isinstance(other, ast.Tuple | ast.List | ast.Set):
                values = [self.evaluate(each) for each in other.elts]
            if type(values) in _CONTAINERS and len(values) <= _MOST_VALUES:
                for each in values:
                    self._add(node, side, each)
            elif _is_whole(values):
                # `count > 20` and `count <= 20` change at 21.
                changes_later = (ast.Gt, ast.LtE) if side is node.left else (ast.Lt, ast.GtE)
                self._add(node, side, values + isinstance(node.ops[0], changes_later))

    def _add(self, condition: ast.expr, side: ast.expr, value: Any) -> None:
        """Note the counts at which one side of a condition has a value."""
        count = self.evaluate(side)
        if not isinstance(count, _Count) or not _is_whole(value):
            return
        at = int(value) * count.divisor - count.offset
        stop = Stop(count.counter, at, count.period * count.divisor, self.describe(condition))
        self.stops.append(stop)
        if count.counter == STEPS:  # which the script may also read before the step
            self.stops.append(stop._replace(at=at + 1))

    def visit_Call(self, node: ast.Call) -> None:
        """Follow a count into a function, such as `maybe_save(step)`."""
        self.generic_visit(node)
        values = [self.evaluate(each) for each in node.args]
        named = {each.arg: self.evaluate(each.value) for each in node.keywords if each.arg}
        if self._depth == _DEEPEST or not any(isinstance(each, _Count) for each in (*values, *named.values())):
            return
        function = self.evaluate(node.func)
        if inspect.ismethod(function):
            values.insert(0, function.__self__)
            function = function.__func__
        with suppress(TypeError, ValueError, AttributeError):  # it is no Python function, or gets unpacked arguments
            function = inspect.unwrap(function)
            bound = inspect.signature(function).bind(*values, **named)
            bound.apply_defaults()
            code = function.__code__
            outer = function.__builtins__ | function.__globals__ | inspect.getclosurevars(function).nonlocals
            reader = _Reader(code.co_filename, outer | bound.arguments, self._loop, self._depth + 1)
            for each in ast.walk(_read_tree(code.co_filename)):
                if isinstance(each, ast.FunctionDef) and _find_first_line(each) == code.co_firstlineno:
                    reader.visit(each)
            self.stops += reader.stops
            self.unknown += reader.unknown


def _find_first_line(function: ast.FunctionDef) -> int:
    return min((each.lineno for each in function.decorator_list), default=function.lineno)


def _is_whole(value: Any) -> bool:
    return type(value) in (int, float) and float(value).is_integer()


class LoopSource(NamedTuple):
    """What the source of a `for` loop says.

    Args:
        has_own_counter: Whether it computes with a count of its own, as it may for its learning rate.
        wrong_mean: Where the script divides a sum over the iterations by a length or an interval, if it does.
        limit: The loop's header, if that ends the pass after a number of items.
        unknown: See `_Reader`.
        divided_batch: Where the file divides its batch or its accumulation by the number of processes, if it does.
        is_read: Whether the source was found.
    """

    stops: list[Stop]
    has_own_counter: bool = False
    wrong_mean: str = ""
    limit: str = ""
    unknown: tuple[str, ...] = ()
    divided_batch: str = ""
    is_read: bool = False


def read_loop(frame: FrameType, has_index: bool, loop: object) -> LoopSource | None:
    """Read the `for` loop that a frame is about to run; None if its source is unknown.

    Args:
        has_index: Whether the pass yields a count, alone or before each item.
    """
    tree = _read_tree(frame.f_code.co_filename)
    loops = (each for each in ast.walk(tree) if isinstance(each, ast.For))
    node = next((each for each in loops if each.lineno <= frame.f_lineno <= (each.iter.end_lineno or 0)), None)
    if node is None:
        return None
    counters, sums = _find_accumulators(node)
    variables = {**frame.f_builtins, **frame.f_globals, **frame.f_locals}
    wrappers = _list_wrappers(node.iter, _Reader("", variables, loop))
    target = node.target
    if "enumerate" in wrappers and isinstance(target, ast.Tuple):
        counters.add(ast.unparse(target.elts[0]))
        target = target.elts[-1]
    variables |= dict.fromkeys(counters, _Count(OWN))
    if has_index:
        index = ast.unparse(target.elts[0] if isinstance(target, ast.Tuple) else target)
        variables[index] = _Count(INDEX)
        counters.discard(index)
    reader = _Reader(frame.f_code.co_filename, variables, loop)
    for statement in node.body:
        reader.visit(statement)
    means = [text for each in ast.walk(_find_scope(tree, node)) if (text := _describe_mean(each, sums, reader))]
    limit = reader.describe(node.iter) if {"islice", "zip"} & wrappers else ""
    return LoopSource(
        reader.stops,
        has_own_counter=any(_computes_with(each, counters) for each in node.body),
        wrong_mean=means[0] if means else "",
        limit=limit,
        unknown=tuple(reader.unknown),
        divided_batch=_describe_divided_batch(tree, reader),
        is_read=True,
    )


def _describe_divided_batch(tree: ast.Module, reader: _Reader) -> str:
    """Describe an assignment by which all processes together have one machine's batch; its names tell that."""
    for node in ast.walk(tree):
        match node:
            case ast.Assign([target]) | ast.AugAssign(target):
                name = ast.unparse(target)
            case ast.keyword(str(name)):
                pass
            case _:
                continue
        is_batch = _BATCH.search(name) and not _VALIDATION.search(name)
        if is_batch and any(_divides_by_processes(each, reader) for each in ast.walk(node)):
            return reader.describe(node)
    return ""


def _divides_by_processes(node: ast.AST, reader: _Reader) -> bool:
    match node:
        case ast.BinOp(_, ast.Div() | ast.FloorDiv(), count) | ast.AugAssign(_, ast.Div() | ast.FloorDiv(), count):
            return bool(_PROCESSES.search(ast.unparse(count))) and reader.evaluate(count) != 1
    return False


def _list_wrappers(node: ast.expr, reader: _Reader) -> set[str]:
    """Return the names of the functions that a loop's header calls around the pass."""
    if not isinstance(node, ast.Call):
        return set()
    name = getattr(reader.evaluate(node.func), "__name__", "")
    if name == "split_work":
        return set()
    return {name}.union(*(_list_wrappers(each, reader) for each in node.args))


def _computes_with(node: ast.AST, names: set[str]) -> bool:
    """Return whether a statement reads one of some variables, other than to compare or print it."""
    if isinstance(node, ast.Name | ast.Attribute) and ast.unparse(node) in names:
        return isinstance(node.ctx, ast.Load)
    if isinstance(node, ast.Compare | ast.JoinedStr):
        return False
    return any(_computes_with(each, names) for each in ast.iter_child_nodes(node))


def _find_accumulators(loop: ast.For) -> tuple[set[str], set[str]]:
    """Return the variables that a loop only raises by 1, and those to which it adds other amounts."""
    counters: set[str] = set()
    sums: set[str] = set()
    reset: set[str] = set()
    for node in ast.walk(loop):
        if isinstance(node, ast.AugAssign) and isinstance(node.op, ast.Add):
            (counters if ast.unparse(node.value) == "1" else sums).add(ast.unparse(node.target))
        elif isinstance(node, ast.Assign) and ast.unparse(node.value) == f"{ast.unparse(node.targets[0])} + 1":
            counters.add(ast.unparse(node.targets[0]))
        elif isinstance(node, ast.Assign):
            reset.update(map(ast.unparse, node.targets))
    return counters - reset, sums


def _find_scope(tree: ast.Module, loop: ast.For) -> ast.AST:
    """Return the innermost function around a loop, or else the module."""
    functions = [each for each in ast.walk(tree) if isinstance(each, ast.FunctionDef)]
    around = [each for each in functions if each.lineno <= loop.lineno <= (each.end_lineno or 0)]
    return around[-1] if around else tree


def _describe_mean(node: ast.AST, sums: set[str], reader: _Reader) -> str:
    """Describe a node that divides a sum by a length or by a stop's period; "" for any other."""
    match node:
        case ast.BinOp(total, ast.Div(), count) | ast.AugAssign(total, ast.Div(), count):
            if not any(ast.unparse(each) in sums for each in ast.walk(total)):
                return ""
            value = reader.evaluate(count)
            periods = [each.period for each in reader.stops if each.counter != OWN and each.period >= SHORTEST_PERIOD]
            is_count = isinstance(value, _Count) and value.counter != OWN
            if "len(" in ast.unparse(count) or is_count or (_is_whole(value) and value in periods):
                return reader.describe(node)
    return ""
