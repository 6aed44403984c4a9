"""Names the lines of a script's counters and sums that miss the skipped iterations, each with its replacement.

`BodyWatch` has seen these variables grow. The source only tells where that happens, and whether it is harmless: the
ratio of two such variables, as in `total / count`, is one machine's.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from types import FunctionType
from typing import Any, NamedTuple

from quorate.core.library_files import is_library_file
from quorate.loops.source.statements import LoopCode, describe_node, find_function, has_own_variable
from quorate.loops.source.variables import Variable
from quorate.loops.work.stops import find_weighted_names, has_weight

WEIGHT = "quorate.iteration_weight()"


class Growth(NamedTuple):
    """How a variable has changed from step to step.

    Args:
        increment: The whole number by which it always grows; 0 if there is none.
        is_steady: Whether it has grown in most steps. A count of right answers may begin with zeros.
    """

    increment: int
    is_list: bool
    is_steady: bool = True


class Finding(NamedTuple):
    """A warning about a variable.

    Args:
        subject: The line that raises it, or else its name.
        decides: Whether a condition depends on it.
        needs_weight: Whether its remedy is `iteration_weight`.
    """

    subject: str
    problem: str
    decides: bool
    needs_weight: bool


class _View(NamedTuple):
    """Code that may use a variable, and the text by which it does."""

    file: str
    scope: ast.AST
    text: str


@dataclass(eq=False)
class _Count:
    """A counter or a sum, with the statement that raises it."""

    growth: Growth
    views: list[_View]
    update: ast.stmt
    file: str
    is_weighted: bool
    partners: list[_Count] = field(default_factory=list)
    misuse: str = ""
    decides: bool = False


def _is(node: ast.AST, text: str) -> bool:
    return isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and ast.unparse(node) == text


def _walk(scope: ast.AST, text: str, parents: tuple[ast.AST, ...] = ()) -> Iterator[tuple[Any, tuple[ast.AST, ...]]]:
    """Yield the occurrences of a variable in their order, each with the nodes around it, innermost first."""
    for node in ast.iter_child_nodes(scope):
        if _is(node, text):
            yield node, (scope, *parents)
        elif not (isinstance(node, ast.FunctionDef) and has_own_variable(node, text)):
            yield from _walk(node, text, (scope, *parents))


def _find_statement(parents: Sequence[ast.AST]) -> ast.stmt:
    return next(each for each in parents if isinstance(each, ast.stmt))


def _find_term(statement: ast.stmt, text: str) -> ast.expr | None:
    """Return what a statement adds to a variable, or appends to it."""
    match statement:
        case ast.AugAssign(target, ast.Add() | ast.Sub(), term) if _is(target, text):
            return term
        case ast.Assign([target], ast.BinOp(left, ast.Add() | ast.Sub(), right)) if _is(target, text):
            if _is(left, text) or _is(right, text):
                return right if _is(left, text) else left
        case ast.Expr(ast.Call(ast.Attribute(owner, "append" | "extend"), [term])) if _is(owner, text):
            return term
    return None


def _list_views(variable: Variable, code: LoopCode, is_local: bool) -> list[_View]:
    is_private = variable.root == "self" or (is_local and variable.text == variable.root)
    views = [_View(code.file, code.scope if is_private else code.module, variable.text)]
    text = f"self.{variable.text.partition('.')[2]}"
    for kind in () if variable.holder is None else variable.holder.__mro__:
        for method in vars(kind).values():
            method = method.fget if isinstance(method, property) else method
            if isinstance(method, FunctionType):  # the `Recorder` wraps those of a scheduler
                method = inspect.unwrap(method)
            if isinstance(method, FunctionType) and not is_library_file(method.__code__.co_filename):
                node = find_function(method.__code__)
                if node is not None and node is not code.scope:
                    views.append(_View(method.__code__.co_filename, node, text))
    return views


def _list_earlier_statements(statement: ast.stmt, parents: Sequence[ast.AST]) -> Iterator[ast.stmt]:
    """Yield the statements that run before one, in its block and in the blocks around it."""
    for inner, outer in pairwise(parents[parents.index(statement) :]):
        for block in (getattr(outer, "body", []), getattr(outer, "orelse", [])):
            if inner in block:
                yield from block[: block.index(inner)]


def _assigns(statements: Iterable[ast.stmt], text: str) -> bool:
    """Return whether some statements give a variable a new value, whichever branches they take."""
    for statement in statements:
        match statement:
            case ast.Assign(targets) if any(_is(each, text) for target in targets for each in ast.walk(target)):
                return True
            case ast.With(body=body) | ast.Try(body=body) | ast.For(body=body) if _assigns(body, text):
                return True
            case ast.If(_, body, orelse) if _assigns(body, text) and _assigns(orelse, text):
                return True
    return False


def _list_sure_sums(statements: Iterable[ast.stmt]) -> Iterator[str]:
    """Yield the variables to which some statements add something, under no condition."""
    for statement in statements:
        match statement:
            case ast.AugAssign(target) | ast.Assign([target]) if _find_term(statement, ast.unparse(target)):
                yield ast.unparse(target)
            case ast.With(body=body):
                yield from _list_sure_sums(body)


def _find_count(variable: Variable, growth: Growth, code: LoopCode, is_local: bool) -> _Count | None:
    """Return the count that a variable is; None if no line adds to it, or if each iteration begins it anew."""
    views = _list_views(variable, code, is_local)
    for _, parents in _walk(code.node, variable.text):
        statement = _find_statement(parents)
        if statement is code.node:
            return _Count(growth, views, statement, code.file, False) if _counts_outside(code.node, variable) else None
        if _find_term(statement, variable.text) is not None:
            is_new = _assigns(_list_earlier_statements(statement, parents), variable.text)
            return None if is_new else _make_count(growth, views, statement, views[0])
    if _assigns(code.node.body, variable.text):
        return None
    for view in views:
        for _, parents in _walk(view.scope, view.text):
            statement = _find_statement(parents)
            is_beside_loop = code.scope in parents and not any(
                isinstance(each, ast.FunctionDef) for each in parents[:-1]
            )
            if _find_term(statement, view.text) is not None and not is_beside_loop:
                return _make_count(growth, views, statement, view)
    return None


def _make_count(growth: Growth, views: list[_View], update: ast.stmt, view: _View) -> _Count:
    return _Count(growth, views, update, view.file, has_weight(update, find_weighted_names(view.scope)))


def _counts_outside(loop: ast.For, variable: Variable) -> bool:
    """Return whether a loop's variable comes from an `enumerate` around the pass, and not from the pass."""
    match loop:
        case ast.For(ast.Tuple([first, *_]), ast.Call(ast.Name("enumerate"))):
            return _is(first, variable.text)
        case ast.For(ast.Tuple([first, *_]), ast.Call(_, [ast.Call(ast.Name("enumerate"), [ast.Call() as inner]), *_])):
            return _is(first, variable.text) and "split_work" in ast.unparse(inner)
    return False


def _list_uses(count: _Count, loop: ast.For) -> Iterator[tuple[_View, ast.expr, tuple[ast.AST, ...]]]:
    """Yield the places that read a count before the script gives its variable another meaning."""
    for view in count.views:
        found = list(_walk(view.scope, view.text))
        first, last = 0, 1 << 30
        if any(loop in parents for _, parents in found) and view.text.isidentifier():
            resets = [each.lineno for each, parents in found if _resets(each, parents) and loop not in parents]
            first = max((each for each in resets if each < loop.lineno), default=first)
            last = min((each for each in resets if each > loop.lineno), default=last)
        for node, parents in found:
            statement = _find_statement(parents)
            is_read = isinstance(node.ctx, ast.Load) or isinstance(statement, ast.AugAssign)
            is_read &= first <= node.lineno <= last and not _runs_only_before(node, parents, loop)
            if is_read and _find_term(statement, view.text) is None:
                yield view, node, parents


def _runs_only_before(node: ast.expr, parents: Sequence[ast.AST], loop: ast.For) -> bool:
    """Return whether a node is above a loop, in the same function and in no outer loop."""
    around = next((each for each in parents if isinstance(each, ast.FunctionDef | ast.For | ast.While)), parents[-1])
    is_beside = not isinstance(around, ast.For | ast.While) and any(each is loop for each in ast.walk(around))
    return is_beside and node.lineno < loop.lineno


def _resets(node: ast.Name, parents: Sequence[ast.AST]) -> bool:
    return isinstance(node.ctx, ast.Store) and not isinstance(parents[0], ast.AugAssign)


def _is_constant_by_skipping(parent: ast.AST, increment: int, evaluate: Callable[[ast.expr], Any]) -> bool:
    """Return whether a node uses a count in a way that skipped steps don't change, such as `n > 0` or accumulation."""
    match parent:
        case ast.If() | ast.IfExp() | ast.BoolOp() | ast.UnaryOp(ast.Not()):
            return True
        case ast.Compare(left, _, [right]):
            limits = [evaluate(each) for each in (left, right) if isinstance(each, ast.Constant)]
            return any(each in range(increment + 1) for each in limits)
        case ast.BinOp(_, ast.Mod(), period):
            value = evaluate(period)
            return type(value) is int and value > 0 and increment > 0 and increment % value == 0
    return False


class _Judge:
    """Finds the partners and the misuses of some counts."""

    def __init__(self, counts: Sequence[_Count], evaluate: Callable[[ast.expr], Any]) -> None:
        self._by_text = {(view.file, view.text): each for each in counts for view in each.views}
        self._evaluate = evaluate

    def _list_counts(self, node: ast.AST, file: str) -> list[_Count]:
        names = (each for each in ast.walk(node) if isinstance(each, ast.Name | ast.Attribute | ast.Subscript))
        return [self._by_text[key] for each in names if (key := (file, ast.unparse(each))) in self._by_text]

    def judge(self, count: _Count, file: str, node: ast.expr, parents: Sequence[ast.AST]) -> None:
        """Note one use of a count."""
        if count.growth.is_list and isinstance(parents[0], ast.Subscript):  # single entries are one machine's
            return
        statement = _find_statement(parents)
        path = [node, *parents[: parents.index(statement) + 1]]
        ratios: list[tuple[Any, ast.expr]] = []
        for inner, outer in pairwise(path):
            match outer:
                case ast.BinOp(left, ast.Div(), right) | ast.AugAssign(left, ast.Div(), right):
                    ratios.append((outer, right if inner is left else left))
        partners = [each for _, other in ratios for each in self._list_counts(other, file)]
        shown: Any = ratios[0][0] if ratios else path[-2] if hasattr(statement, "body") else statement
        if not ratios:
            shifted = parents[1] if isinstance(parents[0], ast.BinOp) and isinstance(parents[0].op, ast.Add) else None
            near = [each for each in (parents[0], shifted) if each is not None]
            if count.growth.is_list or any(_is_constant_by_skipping(each, *self._about(count)) for each in near):
                return
            if not hasattr(statement, "body"):  # as in `return total, count`
                others = self._list_counts(statement, file)
                partners = [each for each in others if bool(each.growth.increment) != bool(count.growth.increment)]
        count.partners += partners
        if not partners:
            count.misuse = count.misuse or describe_node(shown, file)
            count.decides |= hasattr(statement, "body")

    def _about(self, count: _Count) -> tuple[int, Callable[[ast.expr], Any]]:
        return count.growth.increment, self._evaluate


def _suggest(count: _Count) -> str:
    """Return what to write in place of a count's update."""
    update = count.update
    if isinstance(update, ast.For):
        return "move `enumerate` inside, as in `quorate.split_work(enumerate(loader))`"
    text = next(view.text for view in count.views if _find_term(update, view.text) is not None)
    if count.growth.is_list:
        return f"divide by `len({text})`"
    term = _find_term(update, text)
    assert term is not None
    weight = ast.parse(WEIGHT, mode="eval").body
    weighted = weight if ast.unparse(term) == "1" else ast.BinOp(term, ast.Mult(), weight)
    operation = update.op if isinstance(update, ast.AugAssign) else update.value.op  # type: ignore[attr-defined]
    sign = "+" if isinstance(operation, ast.Add) else "-"
    if isinstance(update, ast.AugAssign):
        return f"write `{text} {sign}= {ast.unparse(weighted)}`"
    return f"write `{text} = {text} {sign} {ast.unparse(weighted)}`"


def _describe(count: _Count, cause: _Count) -> Finding:
    """Describe a count, which must follow the clock because of its own use, or because `cause` does."""
    update = count.update
    line = describe_node(update.iter if isinstance(update, ast.For) else update, count.file)
    effect = f"so {count.misuse} differs from one machine's"
    if not count.misuse:
        effect = f"but it is used together with `{cause.views[0].text}`, which must cover all"
    problem = f"runs in fewer iterations, since `split_work` skips some, {effect}; {_suggest(count)}"
    needs_weight = not (isinstance(update, ast.For) or count.growth.is_list)
    return Finding(line, problem, count.decides, needs_weight)


def explain_counts(
    code: LoopCode, grown: Mapping[Variable, Growth], local_names: Sequence[str], evaluate: Callable[[ast.expr], Any]
) -> list[Finding]:
    """Return a warning for each variable of a loop that must follow the clock, but does not.

    Args:
        local_names: The local variables of the loop's function.
        evaluate: Returns the value of an expression there, or None.
    """
    sure = set(_list_sure_sums(code.node.body))
    grown = {each: growth for each, growth in grown.items() if growth.is_steady or each.text in sure}
    found = (_find_count(each, growth, code, each.root in local_names) for each, growth in grown.items())
    counts = list({each.update: each for each in found if each is not None}.values())
    judge = _Judge(counts, evaluate)
    for count in counts:
        for view, node, parents in _list_uses(count, code.node):
            judge.judge(count, view.file, node, parents)
    # A ratio is right only if both its parts follow the clock, or neither does.
    following = [each for each in counts if each.misuse or each.is_weighted]
    causes = dict(zip(following, following, strict=True))
    for count in following:
        for each in counts:
            is_linked = each in count.partners or count in each.partners
            if is_linked and each not in causes and not each.growth.is_list:
                following.append(each)
                causes[each] = count
    wrong = [each for each in counts if each in causes and not each.is_weighted]
    return [_describe(each, causes[each]) for each in wrong]
