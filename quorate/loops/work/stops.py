"""Reads from a loop's source at which counts it does something, as in `if step % 100 == 0`, so that none is skipped.

A subclass of `int` could tell that at run time, but would end up in checkpoints, which `torch.load` then refuses. It
would also miss conditions that only rank 0 reaches. Nothing of the script is called here, except `len` and properties.
"""

from __future__ import annotations

import ast
import inspect
import operator
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Any, NamedTuple

from quorate.loops.source.count_readers import list_count_readers
from quorate.loops.source.statements import LoopCode, describe_node, find_function
from quorate.loops.source.variables import read_names
from quorate.loops.work.weights import iteration_weight

_OPERATORS: Mapping[type, Any] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
}
_PURE = (len, int, round, min, max)
_CONTAINERS, _MOST_VALUES = (list, tuple, set, frozenset, dict, range), 10_000
_DEEPEST = 5  # calls through which a count is followed, with those of decorators
SHORTEST_PERIOD = 5  # steps; to stop more often, as for a log of each step, would leave little gain
INDEX, STEPS = "index", "steps"


class Stop(NamedTuple):
    """Iterations that must run: those whose count is `at`, or that plus a multiple of `period`.

    Args:
        counter: `INDEX` for the number that the pass yields, or `STEPS` for the clock after the iteration's step.
        period: 0 for a single iteration.
        line: Where the script has it, and its text; "" in a branch that is turned off.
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
    """The value `(counter + offset) // divisor`, modulo `period` unless that is 0.

    Args:
        may_lag: Whether the script may also read it before it has counted the present iteration.
    """

    counter: str
    offset: int = 0
    divisor: int = 1
    period: int = 0
    may_lag: bool = False


_UNKNOWN = object()  # a variable that the loop sets; None may also be an interval that is turned off
_DERIVED = object()  # a number that depends on the clock in a way that `_Count` can't hold


def _follows_clock(value: Any) -> bool:
    return value is _DERIVED or isinstance(value, _Count)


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


def has_weight(node: ast.AST, names: Collection[str] = ()) -> bool:
    """Return whether a node calls `iteration_weight`, or reads one of some variables that hold its result."""
    words = (getattr(each, "id", None) or getattr(each, "attr", None) for each in ast.walk(node))
    return any(each == iteration_weight.__name__ or each in names for each in words)


def find_weighted_names(scope: ast.AST) -> set[str]:
    """Return the variables to which some code assigns the result of `iteration_weight`."""
    assignments = [each for each in ast.walk(scope) if isinstance(each, ast.Assign)]
    calls = [each for each in assignments if isinstance(each.value, ast.Call) and has_weight(each.value.func)]
    return {ast.unparse(each.targets[0]) for each in calls}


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
        self._is_off_here = False
        self._reads_count = False  # outside the branches that are turned off
        self._idle_calls: set[ast.Call] = set()  # whose functions get a count, but don't read it
        self.kept: Collection[str] = ()
        """The variables whose values stand for all of an iteration."""
        self.stops: list[Stop] = []
        self.unknown: list[str] = []
        """The conditions on a count whose stops are not known."""

    def describe(self, node: ast.expr) -> str:
        """Return a node's text and place; "" in a branch that is turned off."""
        return "" if self._is_off_here else describe_node(node, self._file)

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
                return _Count(STEPS, may_lag=True)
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

    def visit_Name(self, node: ast.Name) -> None:
        self._reads_count |= not self._is_off_here and _follows_clock(self.evaluate(node))

    def visit_Assign(self, node: ast.Assign) -> None:
        self.generic_visit(node)
        value = self.evaluate(node.value)
        for target in node.targets:
            if ast.unparse(target) not in self.kept:
                self._variables[ast.unparse(target)] = _UNKNOWN if value is None else value

    def visit_AugAssign(self, node: ast.AugAssign) -> None:
        self.generic_visit(node)
        count = self.evaluate(node.target)
        if isinstance(count, _Count) and ast.unparse(node.target) not in self.kept:
            self._variables[ast.unparse(node.target)] = _compute(type(node.op), count, self.evaluate(node.value))

    def visit_If(self, node: ast.If) -> None:
        self._read_tests(node.test)
        with self._turn_off(self._is_turned_off(node.test)):
            for statement in node.body:
                self.visit(statement)
        for statement in node.orelse:
            self.visit(statement)

    def _read_tests(self, test: ast.expr) -> None:
        if isinstance(test, ast.BoolOp):
            with self._turn_off(self._is_turned_off(test)):
                for each in test.values:
                    self._read_tests(each)
        elif isinstance(test, ast.UnaryOp):
            self._read_tests(test.operand)
        else:
            self._read_test(test)

    @contextmanager
    def _turn_off(self, is_off: bool) -> Iterator[None]:
        """Name no line within this context. Its stops still count, since it may run on another rank."""
        before = self._is_off_here
        self._is_off_here |= is_off
        yield
        self._is_off_here = before

    def _is_turned_off(self, test: ast.expr) -> bool:
        """Return whether a test fails because of a setting, such as `args.save_every`."""
        match test:
            case ast.BoolOp(ast.And(), values):
                return any(map(self._is_turned_off, values))
            case ast.Compare(setting, [ast.IsNot() | ast.Gt()], [ast.Constant(None | 0)]):
                return self._is_turned_off(setting)
            case ast.Call(ast.Name("isinstance"), [setting, kind]) if isinstance(self.evaluate(kind), type):
                value = self.evaluate(setting)
                return type(value) in (str, float, bool) and not isinstance(value, self.evaluate(kind))
            case ast.Name() | ast.Attribute():
                with suppress(Exception):  # of a variable that the loop has yet to set
                    value = self._evaluate(test)
                    is_known = isinstance(test, ast.Attribute) or test.id in self._variables
                    return is_known and (value is None or (type(value) in (bool, int) and not value))
        return False

    def _read_test(self, test: ast.expr) -> None:
        known = len(self.stops)
        self._add(test, test, 0)  # as in `if not step % 100`
        self.visit(test)
        if len(self.stops) == known and self._selects_counts(test) and not self._is_off_here:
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
            case ast.Call(_, arguments) if test not in self._idle_calls:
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
        if count.may_lag:
            self.stops.append(stop._replace(at=at + 1))

    def _evaluate_arguments(self, node: ast.Call) -> tuple[list[Any], dict[str, Any]]:
        values: list[Any] = []
        named: dict[str, Any] = {}
        for argument in node.args:
            if isinstance(argument, ast.Starred):
                unpacked = self.evaluate(argument.value)
                values += unpacked if type(unpacked) in (tuple, list) else ()
            else:
                values.append(self.evaluate(argument))
        for keyword in node.keywords:
            value = self.evaluate(keyword.value)
            named |= {keyword.arg: value} if keyword.arg else value if type(value) is dict else {}
        return values, named

    def visit_Call(self, node: ast.Call) -> None:
        """Follow a count into a function, such as `maybe_save(step)`."""
        self.generic_visit(node)
        values, named = self._evaluate_arguments(node)
        if self._depth == _DEEPEST or not any(isinstance(each, _Count) for each in (*values, *named.values())):
            return
        with suppress(TypeError, ValueError, AttributeError):  # it is no Python function, or gets unknown arguments
            function, values, named = _resolve_call(self.evaluate(node.func), values, named)
            bound = inspect.signature(function).bind(*values, **named)
            bound.apply_defaults()
            definition = find_function(function.__code__)
            if definition is None:
                return
            outer = function.__builtins__ | function.__globals__ | inspect.getclosurevars(function).nonlocals
            reader = _Reader(function.__code__.co_filename, outer | bound.arguments, self._loop, self._depth + 1)
            reader._is_off_here = self._is_off_here
            reader.visit(definition)
            self.stops += reader.stops
            self.unknown += reader.unknown
            # A count within `*args` or `**kwargs` is read under another name.
            is_named = any(isinstance(each, _Count) for each in bound.arguments.values())
            if is_named and not reader._reads_count:
                self._idle_calls.add(node)


def _resolve_call(function: Any, values: list[Any], named: dict[str, Any]) -> tuple[Any, list[Any], dict[str, Any]]:
    """Return the plain function that a call reaches, with its arguments."""
    if isinstance(function, partial):
        return _resolve_call(function.func, [*function.args, *values], function.keywords | named)
    if inspect.ismethod(function):
        return _resolve_call(function.__func__, [function.__self__, *values], named)
    function = inspect.unwrap(function)
    method = getattr(type(function), "__call__", None)  # noqa: B004
    if inspect.isfunction(method):
        return _resolve_call(method, [function, *values], named)
    return function, values, named


def _is_whole(value: Any) -> bool:
    return type(value) in (int, float) and float(value).is_integer()


class LoopSource(NamedTuple):
    """The conditions of a `for` loop on its count.

    Args:
        limit: The loop's header, if that ends the pass after a number of items.
        unknown: See `_Reader`.
        is_read: Whether the source was found.
        guesses: The number of the last stops, which the source does not show.
        within_steps: Further stops, which only the division of a step does not know from its items.
    """

    stops: list[Stop]
    limit: str = ""
    unknown: tuple[str, ...] = ()
    is_read: bool = False
    guesses: int = 0
    within_steps: Sequence[Stop] = ()

    @property
    def found_stops(self) -> list[Stop]:
        """The stops without the guesses, unless only these are known."""
        return [*(self.stops[: len(self.stops) - self.guesses] if self.is_read else self.stops), *self.within_steps]


def make_evaluator(frame: FrameType) -> Callable[[ast.expr], Any]:
    """Return a function that gives the value of an expression of a frame's variables; None if it is unknown."""
    return _Reader("", frame.f_builtins | read_names(frame), object()).evaluate


def read_loop(frame: FrameType, code: LoopCode, start: int | None, loop: object, counted: int = 0) -> LoopSource:
    """Read the `for` loop that a frame is about to run.

    Args:
        start: The first count that the pass yields, alone or before each item; None if it yields none.
        counted: The steps that the clock has, and for which `iteration_weight` has answered.
    """
    node = code.node
    variables = frame.f_builtins | read_names(frame)
    evaluate = _Reader("", variables, loop).evaluate
    wrappers = _list_wrappers(node.iter, evaluate)
    counters = {each: evaluate(ast.parse(each, mode="eval").body) for each in _list_weighted_counters(code)}
    counters = {name: value for name, value in counters.items() if type(value) is int}
    names = [each for each in ast.walk(node.target) if isinstance(each, ast.Name)]
    variables |= {each.id: _UNKNOWN for each in names if isinstance(each.ctx, ast.Store)}
    target = node.target
    if "enumerate" in wrappers and isinstance(target, ast.Tuple):
        target = target.elts[-1]
    index = target.elts[0] if isinstance(target, ast.Tuple) else target
    if start is not None:
        variables[ast.unparse(index)] = _Count(INDEX)
    # Such a counter may count steps or, with accumulation, iterations.
    by_steps = {name: _Count(STEPS, value - counted, may_lag=True) for name, value in counters.items()}
    by_items = {name: _Count(INDEX, value + 1 - (start or 0), may_lag=True) for name, value in counters.items()}
    readers = []
    for kept in (by_steps, by_items) if counters else (by_steps,):
        readers.append(_Reader(code.file, variables | kept, loop))
        readers[-1].kept = kept
        for statement in node.body:
            readers[-1].visit(statement)
    stops = readers[0].stops
    stops += [each._replace(line="") for each in readers[-1].stops if each not in stops]
    for name in [*([ast.unparse(index)] if start is not None else []), *counters]:
        # A function may run before or after the loop's body has changed its count.
        values = [(variables | by_steps)[name], readers[0]._variables[name]]
        for value in dict.fromkeys(each for each in values if isinstance(each, _Count)):
            stops += _read_elsewhere(frame, code, ast.parse(name, mode="eval").body, value, evaluate, loop)
    limit = describe_node(node.iter, code.file) if {"islice", "zip"} & wrappers else ""
    return LoopSource(stops, limit, tuple(readers[0].unknown), is_read=True)


def _read_elsewhere(
    frame: FrameType, code: LoopCode, count: ast.expr, value: _Count, evaluate: Callable[[ast.expr], Any], loop: object
) -> list[Stop]:
    """Return the stops of the functions that read a count by its name. They may never run, so no line is named."""
    stops = []
    for each in list_count_readers(code, frame.f_globals, count):
        variables = {**frame.f_builtins, **each.namespace, ast.unparse(each.expression): value}
        if isinstance(count, ast.Attribute) and isinstance(each.expression, ast.Attribute):
            variables[ast.unparse(each.expression.value)] = evaluate(count.value)
        reader = _Reader(each.file, variables, loop)
        with reader._turn_off(True):
            reader.visit(each.function)
        stops += reader.stops
    return stops


def _list_weighted_counters(code: LoopCode) -> Iterable[str]:
    """Return the variables to which a loop adds `iteration_weight()`, and which thus follow the clock."""
    names = find_weighted_names(code.scope)
    found = []
    for node in ast.walk(code.node):
        match node:
            case ast.AugAssign(target, ast.Add(), term) | ast.Assign([target], ast.BinOp(_, ast.Add(), term)):
                if _is_weight(term, names):
                    found.append(ast.unparse(target))
    return found


def _is_weight(term: ast.expr, names: Collection[str]) -> bool:
    if isinstance(term, ast.IfExp):  # a script may also run without Quorate
        return _is_weight(term.body, names) or _is_weight(term.orelse, names)
    return isinstance(term, ast.Call | ast.Name) and has_weight(getattr(term, "func", term), names)


def passes_items_on(code: LoopCode) -> bool:
    """Return whether a generator's loop yields each item that it gets."""
    statements = [each.value for each in code.node.body if isinstance(each, ast.Expr)]
    yielded = [each.value for each in statements if isinstance(each, ast.Yield) and each.value]
    return any(ast.unparse(each) == ast.unparse(code.node.target) for each in yielded)


def _list_wrappers(node: ast.expr, evaluate: Callable[[ast.expr], Any]) -> set[str]:
    """Return the names of the functions that a loop's header calls around the pass."""
    if not isinstance(node, ast.Call):
        return set()
    name = getattr(evaluate(node.func), "__name__", "")
    if name == "split_work":
        return set()
    return {name}.union(*(_list_wrappers(each, evaluate) for each in node.args))
