"""A fitted regression as lines for the console."""

from __future__ import annotations

import math

from quorate.statistics.regression.proportional_hazards import ALL_TERMS
from quorate.statistics.regression.summary import NAMES
from quorate.statistics.results import Coefficient, Regression

MAX_LINES = 30
"""The largest number of terms that get a line."""
_EFFECTS = {"linear": "coefficient", "logistic": "odds ratio", "poisson": "rate ratio", "cox": "hazard ratio"}
_LONGEST_TERM = 40


def _format_table(regression: Regression, max_terms: int) -> list[str]:
    """Return a regression's size, and a table of its first coefficients or ratios."""
    events = "" if regression.events is None else f" with {regression.events:,} events"
    is_ratio = regression.family != "linear"
    terms = [each for each in regression.coefficients if each.variable or not is_ratio]
    is_shrunk = any(each.lower is not None and each.p_value is None for each in terms)
    remark = "shrunk by `ridge`: not confidence intervals" if is_shrunk else ""
    rows = [("term", _EFFECTS[regression.family], "95 % interval", "p", remark)]
    rows += [_format_row(each, is_ratio) for each in terms[:max_terms]]
    widths = [max(len(row[place]) for row in rows) for place in range(4)]
    title = f"{NAMES[regression.family]} regression on {regression.rows:,} rows{events}"
    if len(terms) > max_terms:
        title += f"; the first {max_terms} of {len(terms)} terms, all are in coefficients.csv"
    lines = [f"{title}:"]
    for term, *numbers, note in rows:
        cells = (cell.rjust(width) for cell, width in zip(numbers, widths[1:], strict=True))
        lines.append(f"  {term.ljust(widths[0])}  {'  '.join(cells)}  {note}".rstrip())
    return lines


def describe(regression: Regression) -> list[str]:
    """Return console lines with a regression's size, a table of its coefficients or ratios, and its warnings."""
    lines = _format_table(regression, MAX_LINES)
    for test in regression.tests:
        if test.test == "log-rank" or test.term == ALL_TERMS:
            p_value = "< 0.001" if test.p_value < 0.001 else f"= {test.p_value:.3f}"
            lines.append(f"  {test.test} test, {test.term.strip('()')[:_LONGEST_TERM]}: p {p_value}")
    return lines + [f"warning: {each}" for each in regression.warnings]


def _format_row(term: Coefficient, is_ratio: bool) -> tuple[str, str, str, str, str]:
    """Format a coefficient as table cells: name, estimate, confidence interval, p-value and note."""
    name = term.term if len(term.term) <= _LONGEST_TERM else f"{term.term[: _LONGEST_TERM - 3]}..."
    note = term.note or f"against {term.reference[:_LONGEST_TERM]}" * bool(term.reference)
    if term.estimate is None:
        return name, "-", "-", "-", note
    step, term = term.rescale_for_ratio() if is_ratio else (1.0, term)
    assert term.estimate is not None
    if step != 1:
        note = f"per {step:,g} {'days' if term.note else 'units'}"
    # A ratio per small unit is close to 1, and needs digits that show its interval.
    decimals = min(9, max(2, 1 - math.floor(math.log10(2 * (term.std_error or 1.0)))))
    precision = abs(term.estimate) / term.std_error if term.std_error else 1.0
    digits = min(15, 2 + math.ceil(math.log10(max(precision, 100.0))))  # so that the ends of an interval differ

    def format_value(value: float) -> str:
        """Format a coefficient or a bound, exponentiated if the table shows ratios."""
        if not is_ratio:
            return f"{value:.{digits}g}"
        if abs(value) > 700:
            return f"exp({value:.3g})"
        return format(math.exp(value), f".{decimals}f" if -2.3 < value < 7 else ".2g")

    interval = "-"
    if term.lower is not None and term.upper is not None:
        interval = f"{format_value(term.lower)} to {format_value(term.upper)}"
    p_value = "-" if term.p_value is None else "<0.001" if term.p_value < 0.001 else f"{term.p_value:.3f}"
    return name, format_value(term.estimate), interval, p_value, note
