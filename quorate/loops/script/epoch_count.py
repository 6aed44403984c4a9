"""Reads the number of a party's epochs from the `range` around its loop, unless `epochs` or `steps` gives it.

The noise of `privacy` depends on that number before the first step, so no run of the script could show it in time.
"""

from __future__ import annotations

import ast
import linecache
import operator
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from quorate.loops.script.variables import list_consumers, read_names

_OPERATORS: Mapping[type, Any] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
}


def _evaluate(node: ast.expr, names: Mapping[str, Any]) -> Any:
    """Return the value of an expression of variables and arithmetic, or raise."""
    match node:
        case ast.Constant(value):
            return value
        case ast.Name(name):
            return names[name]
        case ast.Attribute(owner, name):
            return getattr(_evaluate(owner, names), name)
        case ast.Subscript(owner, ast.Constant(str(key))):
            return _evaluate(owner, names)[key]
        case ast.BinOp(left, kind, right):
            return _OPERATORS[type(kind)](_evaluate(left, names), _evaluate(right, names))
        case ast.Call(function, arguments) if _evaluate(function, names) in (range, len, int, min, max):
            return _evaluate(function, names)(*(_evaluate(each, names) for each in arguments))
    raise ValueError(node)


def count_epochs() -> int | None:
    """Return the length of the `range` around the loop that takes a pass's items; None if its source has none."""
    for frame in list_consumers()[-1:]:
        with suppress(Exception):  # of a notebook's magics, a missing variable, or any property
            module = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
            loops = [each for each in ast.walk(module) if isinstance(each, ast.For)]
            inner = next(each for each in loops if each.lineno <= frame.f_lineno <= (each.iter.end_lineno or 0))
            outer = next(each for each in loops if inner in each.body)
            epochs = _evaluate(outer.iter, frame.f_builtins | read_names(frame))
            return len(epochs) if isinstance(epochs, range) else None
    return None
