"""The ranges between neighbouring thresholds and knots of a column, across all terms of a formula.

The difference of the sums of `I(age > 70)` and `I(age > 71)` is a sum over the people between them. The same holds for
knots: each piece of a spline is another polynomial, and the decimals of a sum can tell the pieces apart.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from quorate.tasks.formula.terms import Atom, Expression, Spline, split_product, step_down

type Term = tuple[Atom, ...]

_INVERSES: dict[str, Callable[[float], float]] = {
    "log": np.exp,
    "log2": np.exp2,
    "log10": lambda value: np.power(10.0, value),
    "log1p": np.expm1,
    "sqrt": lambda value: value * abs(value),
    "USub": np.negative,
}


def list_threshold_ranges(terms: Sequence[Term]) -> Iterator[Term]:
    """Yield a `cut` at all thresholds of each column that has several, alone and with the factors that they share."""
    for (variable, partners), atoms in _group_atoms(terms).items():
        steps = [atom for atom in atoms if _list_thresholds(atom)]
        if len(steps) > 1:
            breaks = sorted({each for atom in steps for each in _list_thresholds(atom)})
            yield _make_cut(steps, variable, [-math.inf, *breaks, math.inf]), *partners


def list_knot_ranges(terms: Sequence[Term]) -> Iterator[Term]:
    """Yield a `cut` with one interval for each side of each knot, alone and with the spline's other factors.

    The interval reaches to the next knot or threshold. People at a knot count for the interval below it. They also
    count beyond an outer knot, but not between a knot and a threshold, where the terms' difference is 0 for them.
    """
    for (variable, partners), atoms in _group_atoms(terms).items():
        thresholds = {each for atom in atoms for each in _list_thresholds(atom)}
        knots = {each for atom in atoms for each in _list_knots(atom)[1]}
        knots = {each for each in knots if thresholds.isdisjoint((each, step_down(each)))}
        edges = sorted(knots | thresholds)
        for low, high in zip([-math.inf, *edges], [*edges, math.inf], strict=True):
            if knots.isdisjoint((low, high)):
                continue
            breaks = [low, high]
            if low in thresholds:
                breaks[1] = step_down(high)
            if high == math.inf:
                breaks[0] = step_down(low)
            yield _make_cut(atoms, variable, breaks), *partners


def _group_atoms(terms: Sequence[Term]) -> dict[tuple[Expression, Term], list[Atom]]:
    """Return the atoms that divide each variable: all of them, and those that have the same other factors."""
    groups = dict[tuple[Expression, Term], list[Atom]]()
    for factors in map(split_product, terms):
        for atom in factors:
            variable, knots = _list_knots(atom)
            if not (knots or _list_thresholds(atom)):
                continue
            if atom.spline is None:
                variable = atom.expression.split_constant()[0]
            others = tuple(each for each in factors if each.expression.columns != variable.columns)
            for partners in ((), others):
                group = groups.setdefault((variable, partners), [])
                if atom not in group:
                    group.append(atom)
    return groups


def _list_thresholds(atom: Atom) -> list[float]:
    """Return each t such that the atom separates x <= t from x > t."""
    if atom.spline is not None:
        return list(atom.spline.knots[1:-1]) if atom.spline.is_cut else []
    expression = atom.expression
    variable, constant = expression.split_constant()
    if constant is None or expression.operation not in ("Lt", "LtE", "Gt", "GtE"):
        return []
    is_mirrored = variable is not expression.operands[0]
    is_constant_below = (expression.operation in ("LtE", "Gt")) != is_mirrored
    return [constant if is_constant_below else step_down(constant)]


def _list_knots(atom: Atom) -> tuple[Expression, list[float]]:
    """Return a spline's variable and knots, in the column's own unit where possible; no knots for other atoms."""
    variable = atom.expression
    if atom.spline is None or atom.spline.kind not in ("rcs", "bs"):
        return variable, []
    knots = list(atom.spline.knots)
    if atom.spline.kind == "bs":  # its polynomials continue beyond the bounds
        knots = knots[1:-1]
    while (inverse := _find_inverse(variable)) is not None:
        variable = next(each for each in variable.operands if each.columns)
        with np.errstate(all="ignore"):  # rounding makes the same knot in two units equal
            knots = [float(f"{inverse(each):.14g}") for each in knots]
    return variable, knots


def _find_inverse(expression: Expression) -> Callable[[float], float] | None:
    """Return the inverse of the outermost operation, if that is monotonic."""
    variable, constant = expression.split_constant()
    if constant is None:
        return _INVERSES.get(expression.operation)
    match expression.operation, variable is expression.operands[0]:
        case "Add", _:
            return lambda value: value - constant
        case "Sub", True:
            return lambda value: value + constant
        case "Sub", False:
            return lambda value: constant - value
        case "Mult", _ if constant:
            return lambda value: value / constant
        case "Div", True if constant:
            return lambda value: value * constant
        case "Pow", True if constant == 0.5:
            return _INVERSES["sqrt"]
    return None


def _make_cut(atoms: Sequence[Atom], variable: Expression, breaks: Sequence[float]) -> Atom:
    label = " + ".join(dict.fromkeys(each.label for each in atoms))
    return Atom(label, variable, spline=Spline("cut", tuple(breaks), 0))
