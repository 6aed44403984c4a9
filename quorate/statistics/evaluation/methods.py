"""What the design of a validation means for its intervals, and the sentences for a paper's section on methods."""

from __future__ import annotations

import math
from typing import Literal

from scipy import special

from quorate.core.warning_kinds import DataLimit, Expense
from quorate.statistics.evaluation.findings import Findings
from quorate.statistics.evaluation.histogram import TOLERANCE
from quorate.statistics.inputs.predictions import Outcome
from quorate.statistics.results import Estimate, Performance, Validation

type Design = Literal["apparent", "held_out", "cross_validation", "leave_one_site_out", "external", "overlapping"]

_NUMBERS = (
    "Intervals are from influence functions (delta method), on the log scale for RMSE, MAE and 1 - R2. The calibration"
    " slope is that of the linear regression of outcomes on predictions."
)
_MEASURES: dict[Outcome, str] = {
    "binary": (
        f"The pooled AUC is computed from summed histograms, to within {TOLERANCE}. Intervals are DeLong's on the logit"
        " scale for the AUC, Wilson's for proportions, and from influence functions for the Brier score (logit scale),"
        " observed over expected events (log scale) and the calibration slope (sandwich estimator)."
    ),
    "classes": (
        "The Brier score is summed over the classes. Intervals are Wilson's for the accuracy, and from the influence"
        " function on the logit scale for the Brier score."
    ),
    "number": f"{_NUMBERS} The mean error is the outcome minus the prediction.",
    "count": _NUMBERS,
    "survival": (
        "Harrell's concordance compares pairs within a site. Its interval is from the influence function, on the logit"
        " scale."
    ),
}
_OVERLAP = (
    "Intervals take the fitted models as fixed, although each row also helped to fit the others' models. Without signal"
    " this doubles the variance, so an AUC, concordance or calibration slope has that wider interval if it includes"
    " chance."
)
_DESIGNS: dict[Design, str] = {
    "apparent": (
        "The model is evaluated on the rows of its own fit, which flatters it; the intervals do not allow for this."
    ),
    "external": (
        "An existing model is evaluated without any change. Intervals are about this model on new people of these"
        " sites, provided that it was not fitted to the evaluated rows."
    ),
    "held_out": (
        "The model is evaluated on rows that were held out. Intervals are about this model on new people of these"
        " sites, not about other sites or another training. It is assumed that no person is at two sites."
    ),
    "overlapping": (
        "The model is evaluated on test rows that repeat training rows, which flatters it; the intervals do not allow"
        " for this."
    ),
    "cross_validation": (
        "Each row is predicted by the model that was fitted without its fold, and these predictions are pooled."
        " Ranking predictions of different models together lowers the AUC or concordance slightly in small studies."
        f" The estimates are about these models on new people of these sites. {_OVERLAP}"
    ),
    "leave_one_site_out": (
        "Each site's rows are predicted by the model that was fitted without that site."
        f" Intervals are about new people of these sites, and don't cover the differences between sites."
        f" {_OVERLAP}"
    ),
}
_SEEN = Expense(
    "Test rows repeat training rows. The model gets no metrics, since these would flatter it. Remove the copies; or"
    " leave out the test data, and set `held_out = 0.2` in [program], or `test = 0.2` for a table."
)
_UNFITTED = DataLimit("Rows without a finite prediction are left out of this evaluation.")
_NOT_FINITE = Expense(
    "The model has no finite prediction for some rows. It gets no metrics, since those of the other rows would flatter"
    " it. Look for NaN in its weights and in the data."
)
_CHANCE = {"auc": 0.5, "concordance": 0.5, "calibration_slope": 0.0}


def _widen(name: str, estimate: Estimate, variance_factor: float) -> Estimate:
    """Return the interval with its variance scaled by `variance_factor` if it then includes chance; else unchanged."""
    if name not in _CHANCE or estimate.lower is None or estimate.upper is None:
        return estimate
    is_rank = name != "calibration_slope"
    if is_rank and not 0 < estimate.lower <= estimate.upper < 1:
        return estimate
    forward, back = (special.logit, special.expit) if is_rank else (float, float)
    center = forward(estimate.value)
    lower, upper = (
        float(back(center + math.sqrt(variance_factor) * (forward(each) - center)))
        for each in (estimate.lower, estimate.upper)
    )
    return Estimate(value=estimate.value, lower=lower, upper=upper) if lower <= _CHANCE[name] <= upper else estimate


def _allow_for_overlap(performance: Performance, share: float) -> Performance:
    """Widen intervals to account for evaluated rows that were also used to fit the models for other evaluated rows.

    Without signal, a measure of association is a sum over pairs of a fitted and an evaluated row. A pair of two
    evaluated rows occurs in both roles, while the usual variance counts the two terms as independent.

    Args:
        share: The fraction of the fitted rows that are also evaluated.
    """
    measures = {name: _widen(name, each, 1 + share) for name, each in performance.measures.items()}
    return performance.model_copy(update={"measures": measures})


def _drop_measures(performance: Performance, reason: str) -> Performance:
    note = performance.note or f"no metrics: {reason}"
    return Performance(rows=performance.rows, events=performance.events, note=note)


def summarize(
    found: Findings, outcome: Outcome, design: Design, has_groups: bool, threshold: float, folds: int | None
) -> Validation:
    """Build the `Validation` result from the findings, adjusting intervals for the design and describing the method."""
    pooled, by_site = found.pooled, found.by_site
    warnings = found.warnings
    is_refitted = design in ("cross_validation", "leave_one_site_out")
    reason = ""  # for which the metrics would be too good
    if design == "held_out" and found.is_seen:
        design = "overlapping"
        reason = "test rows repeat training rows"
        warnings = (_SEEN, *warnings)
    if not found.is_complete and is_refitted:  # a model can't be fitted without its few events
        warnings = (*warnings, _UNFITTED)
    elif not found.is_complete:
        warnings = (*warnings, _NOT_FINITE)
        reason = "some predictions are not finite"
    if reason:
        pooled = _drop_measures(pooled, reason)
        by_site = {site: _drop_measures(each, reason) for site, each in by_site.items()}
    if is_refitted:
        pooled = _allow_for_overlap(pooled, 1.0)
    if design == "cross_validation" and pooled.rows:
        by_site = {site: _allow_for_overlap(each, (each.rows or 0) / pooled.rows) for site, each in by_site.items()}
    sentences = [_DESIGNS[design], _MEASURES[outcome]]
    if has_groups:
        sentences.append("All rows of a person count as one cluster.")
    validation = Validation(
        design=design,
        folds=folds,
        threshold=threshold if outcome == "binary" else None,
        pooled=pooled,
        by_site=by_site,
        method=" ".join(sentences),
        warnings=warnings,
    )
    validation._reversed_sites = found.reversed_sites
    return validation
