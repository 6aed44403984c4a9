"""The coefficients of a regression as a forest plot: ratios on a logarithmic axis, or differences."""

from __future__ import annotations

import math
from itertools import groupby

from quorate.runs.report.study.forest import Forest, ForestRow, join_interval
from quorate.runs.report.study.numbers import format_amount, format_p, format_ratio
from quorate.statistics.results import Coefficient, Estimate, Regression, Study

EFFECTS = {"linear": "Coefficient", "logistic": "Odds ratio", "poisson": "Rate ratio", "cox": "Hazard ratio"}
_MARK = "\N{DOUBLE DAGGER}"  # of a term with a note
_PER_DAY = "per day"  # the note on a date
_LARGEST_LOGARITHM = 700.0  # whose exponential is a float


def build_forest(study: Study, regression: Regression) -> Forest:
    """Build the forest plot of all regression terms except the intercept."""
    effect, is_ratio = EFFECTS[regression.family], regression.family != "linear"
    rows = list[ForestRow]()
    terms = (each for each in regression.coefficients if each.variable)
    for (variable, reference), group in groupby(terms, lambda each: (each.variable, each.reference)):
        members = list(group)
        if any(each.category for each in members):
            rows.append(ForestRow(variable, kind="heading"))
        if reference:
            rows.append(ForestRow(reference, (f"{int(is_ratio)} (reference)", ""), kind="member"))
        rows += [_build_row(each, is_ratio, study.units.get(variable, "")) for each in members]
    interval = "CI" if _has_tests(regression) else "interval"
    heads, title = ("Predictor", f"{effect} (95% {interval})", "p"), f"{effect}s"
    if is_ratio:
        return Forest(title, heads, rows, f"{effect} (logarithmic scale)", 1.0, "ratio")
    return Forest(title, heads, rows, effect, 0.0)


def describe_effects(study: Study, regression: Regression) -> str:
    """Return a sentence that explains what the coefficients or ratios in the forest plot mean."""
    outcome = f"`{study.outcome or study.target}`" if study.event is None else f"`{study.target}` = `{study.event}`"
    mean = "mean" if study.event is None else "probability"
    meaning = {
        "linear": f"A coefficient is the difference in the {mean} of {outcome}",
        "logistic": f"An odds ratio is the factor on the odds of {outcome}",
        "poisson": f"A rate ratio is the factor on the {'rate' if study.time else 'expected count'} of {outcome}",
        "cox": f"A hazard ratio is the factor on the hazard of {outcome}",
    }[regression.family]
    variables = [each.variable for each in regression.coefficients]
    remarks = ""
    if any(":" in each for each in variables):
        remarks += " For a column in an interaction, it holds where its partners have their reference, or are 0."
    if any(each.startswith(("bs(", "rcs(")) for each in variables):
        remarks += " A spline's coefficients have a meaning only together; see its test."
    return (
        f"{meaning} for the stated increase of a number, or for a category against its reference, with all other"
        f" predictors held equal.{remarks}"
    )


def list_notes(regression: Regression, forest: Forest) -> list[str]:
    """Return the footnotes: the intercept, and the notes on single terms."""
    intervals = "CI: confidence interval." if _has_tests(regression) else "See Methods for the kind of intervals."
    notes = [intervals + " An arrow marks an interval that reaches beyond the axis." * forest.is_cut]
    scale = {"logistic": " (log odds)", "poisson": " (log rate)"}.get(regression.family, "")
    terms = dict[str, list[str]]()
    for each in regression.coefficients:
        if not each.variable and (estimate := _term_estimate(each, is_ratio=False)) is not None:
            notes.append(f"Intercept{scale}: {join_interval(format_amount(estimate, 2 * bool(scale)))}.")
        if each.note not in ("", _PER_DAY):
            terms.setdefault(each.note, []).append(f"`{each.term}`")
    return notes + [f"{_MARK} {', '.join(names)}: {note.rstrip('.')}." for note, names in terms.items()]


def _has_tests(regression: Regression) -> bool:
    """Return whether the intervals are confidence intervals; those of a penalised fit are not, and have no p-value."""
    return all(each.p_value is not None for each in regression.coefficients if each.lower is not None)


def _build_row(term: Coefficient, is_ratio: bool, unit: str) -> ForestRow:
    """Build the forest plot's row for a coefficient, with its estimate, interval and p-value."""
    step, term = term.rescale_for_ratio() if is_ratio else (1.0, term)
    estimate = _term_estimate(term, is_ratio)
    text = (
        "not estimable" if estimate is None else join_interval((format_ratio if is_ratio else format_amount)(estimate))
    )
    cells = (f"{text} {_MARK}" if term.note not in ("", _PER_DAY) else text, format_p(term.p_value))
    if term.category:
        return ForestRow(term.category, cells, estimate, "member")
    return ForestRow(term.variable, cells, estimate, detail=_name_step(step, unit, term.note == _PER_DAY))


def _name_step(step: float, unit: str, is_date: bool) -> str:
    """Return the label for the predictor's increment that a coefficient refers to, such as "per 1 kg"."""
    if step != 1:
        return f"per {step:,g} {'days' if is_date else unit or 'units'}"
    return _PER_DAY if is_date else f"per 1 {unit}" if unit else "per unit"


def _term_estimate(term: Coefficient, is_ratio: bool) -> Estimate | None:
    """Return a coefficient with its interval, exponentiated if `is_ratio`; None if it has no value."""
    if term.estimate is None:
        return None

    def convert(value: float) -> float:
        """Exponentiate a value if ratios are shown, with infinity in place of an overflow."""
        return value if not is_ratio else math.inf if value > _LARGEST_LOGARITHM else math.exp(value)

    lower, upper = (None if each is None else convert(each) for each in (term.lower, term.upper))
    return Estimate(value=convert(term.estimate), lower=lower, upper=upper)
