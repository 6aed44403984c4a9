"""The small language of terms that a site computes without asking its operator.

    line      x, shifted and scaled: I(age / 10), I((age - 60) / 10)
    curve     a line; or the log or sqrt of x, of x in another unit, or of x + 0.1, 0.5 or 1, shifted and scaled
    function  a curve; its square or cube; poly() up to degree 3; a spline of a curve; cut(x); x >= c and the like
    term      a function, or a product of two
    outcome   a curve, or a threshold; in Poisson regression, x in any unit, or a threshold
    offset    one log(x), in any unit

No constant in these can point a function at one person, except for knots and thresholds. `screening.terms` counts the
people between those. This module reads only the recipe, so its verdict tells nothing about the data.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.formula.terms import Atom, Expression, Formula, name_term, split_product

_LOGARITHMS = ("log", "log2", "log10")
_THRESHOLDS = ("Lt", "LtE", "Gt", "GtE")
_SHIFTS = (0.1, 0.5, 1.0)  # a free shift would move the pole of a logarithm next to a chosen person
_MAX_DEGREE = 3
_MAX_CURVES = 3
_MAX_DIGITS = 6
_MAX_CONSTANT = 1e6  # adding a far larger one rounds the values, which makes thresholds that nobody counts
_MAX_KNOT = 1e9

_MIXES_COLUMNS = "mixes columns, so that the decimals of a sum can carry one person's value"
_IS_STEEP = "can be so steep that one person makes up most of a sum"
_SELECTS_VALUE = "can select a value that only one person has (for codes, `C()` needs no approval)"
_HAS_POLE = (
    "can be shifted to be steepest at one person's value (`log(x)`, `log(x + 1)` and `sqrt(x)` need no approval)"
)
_HAS_ODD_CONSTANT = (
    f"has a huge or tiny constant, or one of more than {_MAX_DIGITS} digits, which can move one person's value into"
    " the decimals of a sum"
)
_HIDES_THRESHOLD = "has a threshold at which the site can't count people (`I(x >= 65)` needs no approval)"
_MOVES_ZERO = "is a computed count, whose refusal as negative can show the lowest or highest value of a person"
_IS_UNKNOWN = "is arithmetic that can give one person a weight by which their value is recognized in a sum"


def list_unsafe_terms(task: Mapping[str, Any], family: str = "auto") -> list[str]:
    """Return a sentence for the operator on each part of a [task] that is outside the language.

    Args:
        family: The `family` in [program].

    Raises:
        RecipeError: If the formula is invalid.
    """
    text = task.get("formula")
    if not text or not isinstance(text, str):
        return []
    is_count = family == "poisson" or (family == "auto" and bool(task.get("time")))
    verdicts = _judge_formula(parse_formula(text), is_count)
    return list(dict.fromkeys(f"{part} {danger}." for part, danger in verdicts if danger))


def _judge_formula(formula: Formula, is_count: bool) -> Iterator[tuple[str, str]]:
    """Yield each part's name and danger. Like all `_judge` functions, it gives "" for what is in the language."""
    outcome = formula.outcome
    if not _is_threshold(outcome.expression):
        yield f"The outcome `{outcome.label}`", _judge_curve(outcome.expression)
        if is_count and not _remove_scale(outcome.expression).column:
            yield f"The outcome `{outcome.label}`", _MOVES_ZERO
    for term in formula.terms:
        yield f"The term `{name_term(term)}`", _judge_term(term)
    for offset in formula.offsets:
        if len(formula.offsets) > 1 or not _is_exposure(offset.expression):
            danger = "weights the rows, and can put most weight on one person (one `offset(log(x))` needs no approval)"
            yield f"The offset `{offset.label}`", danger
    factors = {factor for term in formula.terms for factor in split_product(term)}
    curves = [each for each in factors if not (_is_line(each) or _is_step(each))]
    for column in formula.columns:
        count = sum(each.expression.columns == [column] for each in curves)
        if count > _MAX_CURVES:
            yield f"The column `{column}`", f"has {count} curved functions, whose combination can peak at one person"


def _judge_term(term: Sequence[Atom]) -> str:
    factors = split_product(term)
    for factor in factors:
        danger = _judge_function(factor)
        if danger:
            return danger
    if len(factors) > 2:
        return "multiplies more than two functions, which together can describe a single person"
    if len(factors) == 2 and factors[0].expression.columns == factors[1].expression.columns:
        other, line = sorted(factors, key=_is_line)
        is_curve = other.spline is None and not _judge_curve(other.expression)
        if not (_is_line(line) and (is_curve or _is_step(other))):
            return "multiplies two functions of one column, which can leave only the values next to one person's"
    return ""


def _judge_function(atom: Atom) -> str:
    expression = atom.expression
    if len(expression.columns) > 1:
        return _MIXES_COLUMNS
    if _is_step(atom):
        return ""
    if atom.spline is not None:
        if atom.spline.is_cut:
            return _HIDES_THRESHOLD
        if atom.spline.degree > _MAX_DEGREE:
            return _IS_STEEP
        if not all(_is_ordinary(knot, _MAX_KNOT) for knot in atom.spline.knots):
            return _HAS_ODD_CONSTANT
        return _judge_curve(expression)
    power = _remove_scale(expression)
    if power.operation == "Pow" and power.operands[1].number in range(1, _MAX_DEGREE + 1):
        return _judge_curve(power.operands[0])
    return _judge_curve(expression)


def _judge_curve(expression: Expression) -> str:
    core = _remove_line(expression)
    if core.column:
        return ""
    if core.operation == "log1p":
        return "" if core.operands[0].column else _HAS_POLE
    is_root = core.operation == "Pow" and core.operands[1].number == 0.5
    if is_root or core.operation in (*_LOGARITHMS, "sqrt"):
        return "" if _has_fixed_pole(core.operands[0]) else _HAS_POLE
    return _explain(core)


def _explain(expression: Expression) -> str:
    """Return the danger of an expression that is outside the language."""
    parts = list(expression.list_parts())
    operations = {each.operation for each in parts}
    if operations & {"Eq", "NotEq"}:
        return _SELECTS_VALUE
    if not all(_is_ordinary(each.constant) for each in parts):
        return _HAS_ODD_CONSTANT
    if operations & {"abs", *_THRESHOLDS}:
        return _HIDES_THRESHOLD
    if expression.operation in ("exp", "Pow", "Div"):
        return _IS_STEEP
    return _IS_UNKNOWN


def _has_fixed_pole(argument: Expression) -> bool:
    """Return whether a logarithm's argument is a column in some unit, or a column plus a usual shift."""
    if argument.operation == "Add":
        variable, shift = argument.split_constant()
        return bool(variable.column) and shift in _SHIFTS
    return bool(_remove_scale(argument).column)


def _is_exposure(expression: Expression) -> bool:
    return expression.operation == "log" and bool(_remove_scale(expression.operands[0]).column)


def _is_threshold(expression: Expression) -> bool:
    return expression.operation in _THRESHOLDS and bool(expression.split_constant()[0].column)


def _is_step(atom: Atom) -> bool:
    if atom.spline is None:
        return _is_threshold(atom.expression)
    return atom.spline.is_cut and bool(atom.expression.column)


def _is_line(atom: Atom) -> bool:
    return atom.spline is None and bool(_remove_line(atom.expression).column)


def _remove_line(expression: Expression) -> Expression:
    """Return the x of `(x - c) / s`, `x / s - c` and the like; the expression itself if it has no such form."""
    if expression.operation == "USub":
        expression = expression.operands[0]
    unscaled = _remove_scale(expression)
    variable, shift = unscaled.split_constant()
    if unscaled.operation not in ("Add", "Sub") or shift is None or not _is_ordinary(shift):
        return unscaled
    scale = variable.split_constant()[1] or 1.0
    if abs(shift) * max(scale, 1 / scale) > _MAX_CONSTANT:
        return variable
    return _remove_scale(variable)


def _remove_scale(expression: Expression) -> Expression:
    """Return the x of `x * s` or `x / s` with a positive s; the expression itself if it has no such form."""
    variable, scale = expression.split_constant()
    if scale is None or scale <= 0 or not _is_ordinary(scale):
        return expression
    if expression.operation == "Mult" or (expression.operation == "Div" and variable is expression.operands[0]):
        return variable
    return expression


def _is_ordinary(constant: float, largest: float = _MAX_CONSTANT) -> bool:
    is_short = float(f"{constant:.{_MAX_DIGITS}g}") == constant
    return constant == 0 or (is_short and 1 / largest <= abs(constant) <= largest)
