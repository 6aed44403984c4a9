"""Finds the source of code that is running. The file may have been edited since it was loaded, so it is compared."""

from __future__ import annotations

import ast
import dis
import linecache
import os
import warnings
from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache
from types import CodeType, FrameType
from typing import NamedTuple

from quorate.core.library_files import is_library_file

_NAMING = frozenset((*dis.hasname, *dis.haslocal, *dis.hasfree))
Function = ast.FunctionDef | ast.Lambda


class LoopCode(NamedTuple):
    """A `for` loop, with its file, and with the function or the module around it."""

    file: str
    module: ast.Module
    scope: ast.AST
    node: ast.For


class Position(NamedTuple):
    """A statement, with the body, branch or other block that has it."""

    statement: ast.stmt
    block: list[ast.stmt]

    @property
    def following(self) -> list[ast.stmt]:
        """The later statements of the block."""
        return self.block[self.block.index(self.statement) + 1 :]


def describe_node(node: ast.expr | ast.stmt, file: str) -> str:
    """Return a node's text and place."""
    return f"`{ast.unparse(node)}` at {os.path.basename(file)}:{node.lineno}"


@lru_cache(maxsize=64)
def _parse(text: str) -> ast.Module:
    try:
        return ast.parse(text)
    except SyntaxError:  # the file has changed, or is a notebook's cell with magics
        return ast.parse("")


@lru_cache(maxsize=16)
def _compile(text: str) -> list[CodeType]:
    """Return the code of a module, and of all functions in it."""
    try:
        with warnings.catch_warnings(action="ignore"):  # which the script has had already
            codes = [compile(text, "", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)]
    except SyntaxError:
        return []
    for code in codes:
        codes += [each for each in code.co_consts if isinstance(each, CodeType)]
    return codes


def _list_words(code: CodeType, lines: Collection[int]) -> Iterator[tuple[int, object]]:
    """Yield the names and numbers that some lines of a code use, each after its line."""
    for each in dis.get_instructions(code):
        line = each.positions and each.positions.lineno
        is_number = each.opname.startswith("LOAD_") and type(each.argval) in (int, float)
        if line and line in lines and (each.opcode in _NAMING or is_number):
            words = each.argval if isinstance(each.argval, tuple) else (each.argval,)
            yield from ((line, word) for word in words)


def _runs(code: CodeType, text: str, node: ast.stmt | Function) -> bool:
    """Return whether a code has all names and numbers of a node; tools such as pytest add further ones."""
    if is_library_file(code.co_filename):
        return True
    lines = set(range(node.lineno, (node.end_lineno or 0) + 1))
    for each in ast.walk(node):
        if isinstance(each, ast.Assert):
            lines.difference_update(range(each.lineno, (each.end_lineno or 0) + 1))
    running = set(_list_words(code, lines))
    same_name = [each for each in _compile(text) if each.co_name == code.co_name]
    words = [set(_list_words(each, lines)) for each in same_name]
    return any(each and each <= running for each in words)


def _read(code: CodeType) -> str:
    return "".join(linecache.getlines(code.co_filename))


def read_module(file: str, word: str) -> ast.Module:
    """Return the source of a file if it contains a word, and otherwise an empty module."""
    text = "".join(linecache.getlines(file))
    return _parse(text if word in text else "")


def has_own_variable(function: ast.FunctionDef, name: str) -> bool:
    """Return whether a name stands for a local variable within a function."""
    nodes = list(ast.walk(function))
    if any(isinstance(each, ast.Global | ast.Nonlocal) and name in each.names for each in nodes):
        return False
    stored = {each.id for each in nodes if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)}
    return name in stored or any(isinstance(each, ast.arg) and each.arg == name for each in nodes)


def has_source(code: CodeType) -> bool:
    """Return whether there is a file for a code, even if that has changed."""
    return bool(_read(code))


def find_loop(frame: FrameType) -> LoopCode | None:
    """Return the `for` loop whose header a frame is running; None if there is none, or if its source is unknown."""
    return _find_loop(frame.f_code, frame.f_code.co_filename, frame.f_lineno, _read(frame.f_code))


@lru_cache(maxsize=64)
def _find_loop(code: CodeType, file: str, line: int, text: str) -> LoopCode | None:
    module = _parse(text)
    loops = (each for each in ast.walk(module) if isinstance(each, ast.For))
    node = next((each for each in loops if each.lineno <= line <= (each.iter.end_lineno or 0)), None)
    if node is None or not _runs(code, text, node):
        return None
    functions = [each for each in ast.walk(module) if isinstance(each, ast.FunctionDef)]
    around = [each for each in functions if each.lineno <= node.lineno <= (each.end_lineno or 0)]
    return LoopCode(file, module, around[-1] if around else module, node)


def find_positions(frame: FrameType) -> Sequence[Position]:
    """Return the statements of a frame's own code that it is running, the outermost first; none without its source."""
    return _find_positions(frame.f_code, frame.f_lineno, _read(frame.f_code))


@lru_cache(maxsize=64)
def _find_positions(code: CodeType, line: int, text: str) -> Sequence[Position]:
    positions: list[Position] = []
    node: ast.AST = _parse(text)
    while True:
        blocks = [getattr(node, name, []) for name in ("body", "orelse", "finalbody")]
        inner = (Position(each, block) for block in blocks for each in block)
        found = next(
            (each for each in inner if each.statement.lineno <= line <= (each.statement.end_lineno or 0)), None
        )
        if found is None:
            return positions if positions and _runs(code, text, positions[0].statement) else []
        node = found.statement
        positions = [] if isinstance(node, ast.FunctionDef | ast.ClassDef) else [*positions, found]


def find_function(code: CodeType) -> Function | None:
    """Return the definition of a function; None if its source is unknown."""
    return _find_function(code, _read(code))


@lru_cache(maxsize=256)
def _find_function(code: CodeType, text: str) -> Function | None:
    for node in ast.walk(_parse(text)):
        if isinstance(node, Function) and getattr(node, "name", "<lambda>") == code.co_name:
            first = min((each.lineno for each in getattr(node, "decorator_list", ())), default=node.lineno)
            if first == code.co_firstlineno and _runs(code, text, node):
                return node
    return None


def find_first_target(frame: FrameType) -> str:
    """Return the first variable that a frame sets from the item that it is taking; this needs no source."""
    later = (each for each in dis.get_instructions(frame.f_code) if each.offset > frame.f_lasti)
    names = next((each.argval for each in later if each.opname.startswith("STORE_")), "")
    return str(names[0] if isinstance(names, tuple) else names)  # Python may join two instructions


def is_in_for_loop(frame: FrameType) -> bool:
    """Return whether a frame takes an item by a `for` statement, and not by a call."""
    # In Python 3.12, the frame may point into the cache behind the instruction.
    earlier = [each for each in dis.get_instructions(frame.f_code) if each.offset <= frame.f_lasti]
    return earlier[-1].opname == "FOR_ITER"
