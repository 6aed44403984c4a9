"""Tells from a script's source which of the lines that follow `model.eval()` belong to its training.

At the moment of a draw, nothing shows whether its numbers are for a validation or for the next training batch.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise, takewhile
from types import FrameType

from quorate.loops.source.statements import LoopCode, Position, find_positions


def _list_lines(statements: Iterable[ast.stmt]) -> set[int]:
    return {line for each in statements for line in range(each.lineno, (each.end_lineno or 0) + 1)}


def _list_block_lines(positions: Sequence[Position]) -> Iterator[set[int]]:
    """Yield the lines of each branch and loop body around a statement, from the innermost one on."""
    for outer, inner in reversed(list(pairwise(positions))):
        if isinstance(outer.statement, ast.If):
            # Further branches may go on with the validation, as for samples at every tenth one.
            branches = takewhile(lambda each: isinstance(each, ast.If), outer.following)
            yield _list_lines([*inner.block, *branches])
        elif isinstance(outer.statement, ast.For | ast.While):
            yield _list_lines(inner.block)


def _find_names(node: ast.AST, context: type[ast.expr_context]) -> set[str]:
    found = (each for each in ast.walk(node) if isinstance(each, ast.Name | ast.Attribute))
    return {ast.unparse(each) for each in found if isinstance(each.ctx, context)}


def _list_unconditional(body: Iterable[ast.stmt]) -> Iterator[ast.AST]:
    """Yield the simple statements and the headers that each run of a body comes to, in their order."""
    for each in body:
        if isinstance(each, ast.For):
            yield from (each.iter, each.target)
        if isinstance(each, ast.For | ast.While | ast.With | ast.Try):
            yield from _list_unconditional(each.body)
        elif not isinstance(each, ast.If):
            yield each


def _find_inputs(loop: ast.For, line: int) -> set[str]:
    """Return the variables that a loop's steps read before they set them, when the script goes on after a line."""
    nodes = list(_list_unconditional([loop]))
    later = [each for each in nodes if getattr(each, "lineno", 0) > line]
    inputs: set[str] = set()
    stored: set[str] = set()
    for node in (*later, *nodes):
        inputs |= _find_names(node, ast.Load) - stored
        stored |= _find_names(node, ast.Store)
    return inputs


def _find_outputs(statement: ast.stmt, loop: ast.For) -> set[str]:
    """Return the variables that a statement sets; a call may shuffle a list from which the loop takes slices."""
    match statement:
        case ast.Assign() | ast.AnnAssign():
            return _find_names(statement, ast.Store)
        case ast.Expr(ast.Call(args=[argument])):
            indexed = {ast.unparse(each.value) for each in ast.walk(loop) if isinstance(each, ast.Subscript)}
            return indexed & {ast.unparse(argument)}
    return set()


def _sets_training_mode(statement: ast.stmt) -> bool:
    return any(isinstance(each, ast.Attribute) and each.attr == "train" for each in ast.walk(statement))


def _list_batch_statements(positions: Sequence[Position], loop: ast.For) -> Iterator[ast.stmt]:
    """Yield the statements from a position up to `train()` whose results the loop's steps need."""
    following = (each for position in reversed(positions) for each in position.following)
    statements = list(takewhile(lambda each: each is not loop and not _sets_training_mode(each), following))
    needed = _find_inputs(loop, statements[-1].end_lineno or 0) if statements else set()
    for each in reversed(statements):
        if needed & (outputs := _find_outputs(each, loop)):
            needed = (needed - outputs) | _find_names(each, ast.Load)
            yield each


class ValidationCode:
    """The code after the line at which a frame of the script has called `eval()`, itself or through other functions."""

    def __init__(self, frame: FrameType, loop: LoopCode | None) -> None:
        positions = find_positions(frame)
        self._blocks = list(_list_block_lines(positions))
        self.batch_lines: set[int] = set()
        """The lines that prepare the data of the next steps."""
        if loop is not None and positions and positions[0].statement in getattr(loop.scope, "body", ()):
            self.batch_lines = _list_lines(_list_batch_statements(positions, loop.node))

    def leave_blocks(self, line: int) -> bool:
        """Go on to a line, and return whether that ends a branch or an iteration in which `eval()` was called."""
        count = len(self._blocks)
        self._blocks = [each for each in self._blocks if line in each]
        return len(self._blocks) < count
