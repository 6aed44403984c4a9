"""Reads the calls in a formula from their syntax trees. Whatever is not listed here is refused."""

from __future__ import annotations

import ast
import re
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NoReturn

from quorate.core.errors import RecipeError
from quorate.tasks.formula.terms import ARITHMETIC, COMPARISONS, FUNCTIONS, Atom, Expression, Spline, step_down

CALLS = {
    "C": ("x", "reference"),
    "rcs": ("x", "knots"),
    "bs": ("x", "knots", "degree", "lower_bound", "upper_bound"),
    "cut": ("x", "breaks", "right", "include_lowest"),
    "poly": ("x", "degree", "raw"),
    "offset": ("x",),
}
"""The arguments of the calls that can't be part of an expression."""

_MAX_DEGREE = 6
_MAX_LENGTH = 250  # of one call, which also limits its depth
_MAX_KNOTS = 20
_ALLOWED = f"use columns, numbers, + - * / ** and comparisons in I(), and {', '.join([*FUNCTIONS, *CALLS])}"
_RCS = "rcs(age, knots=[40, 55, 70])"
_BS = "bs(age, knots=[50, 65], lower_bound=18, upper_bound=100)"
_INSTEAD = {
    "ns": f"{_RCS}, whose knots include the outer ones, gives the same curve",
    "cr": f"{_RCS}, whose knots include the outer ones, gives the same curve",
    "cut": "write cut() as a term of its own, without C()",
    "scale": "I((age - 60) / 10), with numbers of your choice",
    "center": "I(age - 60), with a number of your choice",
    "cluster": 'group = "..." in [task]',
    "strata": "leave it out: Cox regression is stratified by site only",
    "Q": "put the column's name in backticks",
}


class AtomReader:
    """Reads atoms.

    Args:
        quoted: The names that stood in backticks, by the identifiers that have replaced them.
    """

    def __init__(self, quoted: Mapping[str, str]) -> None:
        self._quoted = quoted

    def read_name(self, name: str) -> Atom:
        """Return the atom of a column."""
        column = self._quoted.get(name, name)
        return Atom(column, Expression("column", column=column))

    def read_call(self, text: str) -> Atom:
        """Return the atom of a call."""
        node = self._parse(text)
        function = _name_function(node)
        if function in ("C", "factor"):
            return self._read_category(node)
        if function in ("bs", "rcs"):
            return self._read_spline(node)
        if function == "cut":
            return self._read_cut(node)
        if function == "poly":
            return self._read_polynomial(node)
        if function == "offset":
            return Atom(self._show(node), self._read_variable(self._bind(node, CALLS["offset"])["x"]), "offset")
        expression = self._read_variable(node)
        return Atom(expression.column or self._show(node), expression)

    def read_survival(self, text: str) -> list[str]:
        """Return the two or three columns of `Surv()`."""
        node = self._parse(text)
        columns = [self._read(each).column for each in node.args]
        if node.keywords or len(columns) not in (2, 3) or not all(columns):
            self._refuse(node, "Surv(days, died) or Surv(start, stop, died); `event` in [task] names the event")
        return columns

    def _parse(self, text: str) -> ast.Call:
        node = ast.parse(text, mode="eval").body
        if len(text) > _MAX_LENGTH:
            self._refuse(node, "write a shorter expression")
        if not isinstance(node, ast.Call):
            self._refuse(node, _ALLOWED)
        return node

    def _show(self, node: ast.expr) -> str:
        return re.sub(r"\w+", lambda word: self._quoted.get(word[0], word[0]), ast.unparse(node))

    def _refuse(self, node: ast.expr, hint: str) -> NoReturn:
        raise RecipeError(f"`formula` can't have `{self._show(node)[:80]}`", hint)

    def _bind(self, node: ast.Call, names: Sequence[str]) -> dict[str, ast.expr]:
        """Return a call's arguments by name. The first one is required."""
        found = dict(zip(names, node.args, strict=False))
        found |= {each.arg: each.value for each in node.keywords if each.arg is not None and each.arg in names}
        if len(found) != len(node.args) + len(node.keywords) or names[0] not in found:
            self._refuse(node, f"the arguments of {_name_function(node)}() are: {', '.join(names)}")
        return found

    def _read_variable(self, node: ast.expr) -> Expression:
        expression = self._read(node)
        if not expression.columns:
            self._refuse(node, "name a column in it")
        return expression

    def _read(self, node: ast.expr) -> Expression:
        """Return a numeric expression."""
        if isinstance(node, ast.Name | ast.Attribute):
            name = ast.unparse(node)
            if re.fullmatch(r"\w+(\.[^\W_]\w*)*", name):  # R's names have dots
                return self.read_name(name).expression
        elif isinstance(node, ast.Constant):
            return Expression("constant", constant=self._read_number(node))
        elif isinstance(node, ast.BinOp) and type(node.op).__name__ in ARITHMETIC:
            return Expression(type(node.op).__name__, (self._read(node.left), self._read(node.right)))
        elif isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.USub):
            return Expression("USub", (self._read(node.operand),))
        elif isinstance(node, ast.Compare) and len(node.ops) == 1 and type(node.ops[0]).__name__ in COMPARISONS:
            return Expression(type(node.ops[0]).__name__, (self._read(node.left), self._read(node.comparators[0])))
        elif isinstance(node, ast.Call):
            function = _name_function(node)
            if function not in (*FUNCTIONS, "I"):
                self._refuse(node, _INSTEAD.get(function, _ALLOWED))
            operand = self._read(self._bind(node, ["x"])["x"])
            return operand if function == "I" else Expression(function, (operand,))
        return self._refuse(node, _ALLOWED)

    def _read_number(self, node: ast.expr) -> float:
        if isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.USub):
            return -self._read_number(node.operand)
        if not (isinstance(node, ast.Constant) and isinstance(node.value, int | float) and node.value < 1e30):
            self._refuse(node, "write a number there")
        return float(node.value)

    def _read_category(self, node: ast.Call) -> Atom:
        arguments = self._bind(node, CALLS["C"])
        expression = self._read(arguments["x"])
        given = arguments.get("reference")
        if isinstance(given, ast.Call) and _name_function(given) == "Treatment":
            given = self._bind(given, ["reference"])["reference"]
        if not expression.column:
            self._refuse(node, "C(stage), or C(stage, reference='II'); for a threshold, I(age >= 65)")
        reference = None
        if isinstance(given, ast.Constant) and isinstance(given.value, str):
            reference = given.value
        elif given is not None:
            reference = f"{self._read_number(given):.15g}"
        return Atom(expression.column, expression, "category", reference)

    def _read_spline(self, node: ast.Call) -> Atom:
        is_restricted = _name_function(node) == "rcs"
        bounds = [] if is_restricted else ["lower_bound", "upper_bound"]
        arguments = self._bind(node, CALLS[_name_function(node)])
        hint = f"give up to {_MAX_KNOTS} ascending knots, as in {_RCS if is_restricted else _BS}"
        listed = _list_items(arguments.get("knots"))
        if listed is None or not arguments.keys() >= set(bounds):
            self._refuse(node, hint)
        if bounds:
            listed = [arguments["lower_bound"], *listed, arguments["upper_bound"]]
        knots = tuple(map(self._read_number, listed))
        if not 3 <= len(knots) <= _MAX_KNOTS or any(low >= high for low, high in pairwise(knots)):
            self._refuse(node, hint)
        degree = self._read_number(arguments.get("degree", ast.Constant(3)))
        if degree not in (1, 2, 3):
            self._refuse(node, "degree=1, 2 or 3")
        spline = Spline("rcs" if is_restricted else "bs", knots, int(degree))
        return Atom(f"{spline.kind}({self._show(arguments['x'])})", self._read_variable(arguments["x"]), spline=spline)

    def _read_polynomial(self, node: ast.Call) -> Atom:
        """Read `poly` as plain powers, and name it so: R's orthogonal basis would depend on all sites' rows."""
        arguments = self._bind(node, CALLS["poly"])
        degree = self._read_number(arguments.get("degree", ast.Constant(1)))
        if degree not in range(1, _MAX_DEGREE + 1):
            self._refuse(node, f"give a degree from 1 to {_MAX_DEGREE}, as in poly(age, 2)")
        if not self._read_flag(arguments.get("raw"), default=True):
            self._refuse(node, "raw=TRUE gives the same curve; orthogonal polynomials would need the pooled rows")
        label = f"poly({self._show(arguments['x'])}, {degree:g}, raw=TRUE)"
        return Atom(label, self._read_variable(arguments["x"]), spline=Spline("poly", (), int(degree)))

    def _read_cut(self, node: ast.Call) -> Atom:
        arguments = self._bind(node, CALLS["cut"])
        if len(node.args) > 2:  # R's third one is `labels`
            self._refuse(node, "name the arguments after the breaks, as in right=FALSE")
        breaks = [self._read_break(each) for each in _list_items(arguments.get("breaks")) or ()]
        if not 3 <= len(breaks) <= _MAX_KNOTS or any(low >= high for low, high in pairwise(breaks)):
            self._refuse(node, f"list 3 to {_MAX_KNOTS} ascending breaks, as in cut(age, c(-Inf, 50, 65, Inf))")
        is_right = self._read_flag(arguments.get("right"), default=True)
        belongs_below = [is_right] * len(breaks)
        if self._read_flag(arguments.get("include_lowest"), default=False):
            belongs_below[0] = False
            belongs_below[-1] = True
        spline = _build_cut(breaks, belongs_below)
        return Atom(f"cut({self._show(arguments['x'])})", self._read_variable(arguments["x"]), spline=spline)

    def _read_break(self, node: ast.expr) -> float:
        text = ast.unparse(node).replace("np.", "")
        return float(text) if text.lower() in ("inf", "+inf", "-inf") else self._read_number(node)

    def _read_flag(self, node: ast.expr | None, default: bool) -> bool:
        if node is None:
            return default
        text = self._show(node).upper()
        if text not in ("TRUE", "T", "FALSE", "F"):
            self._refuse(node, "write TRUE or FALSE there")
        return text.startswith("T")


def _build_cut(breaks: Sequence[float], belongs_below: Sequence[bool]) -> Spline:
    """Return a cut with R's names of intervals, given whether each break belongs to the interval below it."""
    knots = []
    starts = []
    ends = []
    for value, is_below in zip(breaks, belongs_below, strict=True):
        text = f"{value:.15g}".replace("inf", "Inf")
        starts.append(f"({text}" if is_below else f"[{text}")
        ends.append(f"{text}]" if is_below else f"{text})")
        knots.append(value if is_below else step_down(value))
    names = tuple(f"{start},{end}" for start, end in zip(starts, ends[1:], strict=False))
    return Spline("cut", tuple(knots), 0, names)


def _name_function(node: ast.Call) -> str:
    """Return the name that is called; `np.log` is another spelling of `log`."""
    return ast.unparse(node.func).removeprefix("np.")


def _list_items(node: ast.expr | None) -> list[ast.expr] | None:
    """Return the items of a list, a tuple or R's `c()`; None for anything else."""
    if isinstance(node, ast.List | ast.Tuple):
        return node.elts
    if isinstance(node, ast.Call) and _name_function(node) == "c" and not node.keywords:
        return node.args
    return None
