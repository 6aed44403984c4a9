"""The evaluation of predicted numbers and counts.

A first query finds the mean and spread of targets and predictions. The second one sums their powers in these units,
which avoids cancellation, and divides the predictions into the bins of the calibration curve.
"""

from __future__ import annotations

import math
from typing import Any, ClassVar

import numpy as np
from scipy import special

from quorate.statistics import Arrays, Contribution, Procedure, Shapes
from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.answers.predictions import Evaluated
from quorate.statistics.evaluation import curves
from quorate.statistics.evaluation.findings import Findings, publish
from quorate.statistics.evaluation.intervals import Moments, transform
from quorate.statistics.evaluation.statistic import EvaluationStatistic, pad
from quorate.statistics.inputs.predictions import Outcome, Rows
from quorate.statistics.results import Estimate
from quorate.tasks.records import Floats, Variable

_UNUSED_EDGE = 1e30
_CONSTANT = 1e-10  # a variance below this share of the mean square is rounding error


def _standardize(rows: Rows, unit: Floats) -> tuple[Floats, Floats]:
    """Return the targets and predictions, standardized by `unit` (2,), which holds the center and the scale."""
    center, scale = unit[0], unit[1] if unit[1] > 0 else 1.0
    return (rows.target - center) / scale, (rows.predicted - center) / scale


class Spread(EvaluationStatistic):
    """The sums of a site's targets and predictions, and of their squares."""

    suffix = "spread"
    subject = (
        "the mean and the variance of outcomes and of predictions over all sites, and this site's number of people"
    )
    settings: ClassVar[Shapes] = {"unit": (2,)}
    summed: ClassVar[Shapes] = {**metric_reports.SCREENING_SUMMED, "powers": (2, 3)}
    own: ClassVar[Shapes] = metric_reports.SCREENING_OWN

    def _summarize(self, site: Evaluated, arguments: Arrays) -> Contribution:
        """Return a site's counts, sums and sums of squares of standardized targets and predictions.

        The site's screening is also returned.
        """
        rows = site.rows
        values = np.stack(_standardize(rows, self.read_settings(arguments)["unit"]))
        summed, own = metric_reports.screen(metric_reports.count_people(rows, self.source.outcome), site.disclosure)
        return Contribution(summed | {"powers": (values[:, :, None] ** np.arange(3)).sum(axis=1)}, own, rows.people)


class NumberMeasures(EvaluationStatistic):
    """The sums for the pooled regression metrics and their intervals, and a site's own metrics."""

    subject = (
        "sums of outcomes, predictions and errors over the sites, and this site's R2, RMSE, MAE, calibration and number"
        " of rows, unless it is small"
    )
    settings: ClassVar[Shapes] = {
        "unit": (2,),
        "edges": (curves.CALIBRATION_BINS - 1,),
        "covers": metric_reports.COVERS_SHAPE,
    }
    summed: ClassVar[Shapes] = {**metric_reports.REPORT_SUMMED, "moments": (9, 9), "curve": curves.CURVE_SHAPE}

    def _summarize(self, site: Evaluated, arguments: Arrays) -> Contribution:
        """Return a site's sums for the pooled regression metrics and calibration curve, and its own report."""
        rows = site.rows
        settings = self.read_settings(arguments)
        outcome, has_rows = self.source.outcome, len(rows.target) > 0
        counts = metric_reports.count_people(rows, outcome)
        unit = np.array([rows.target.mean(), rows.target.std() or 1.0] if has_rows else [0.0, 1.0])
        measures = _estimate_metrics(_sum_moments(rows, unit), unit, outcome)
        summed, own = metric_reports.encode_report(site, rows, counts, measures, settings["covers"])
        summed |= {
            "moments": _sum_moments(rows, settings["unit"]).gram,
            "curve": curves.sum_curve(*_standardize(rows, settings["unit"]), rows.person, settings["edges"]),
        }
        return self._contribute(summed, own, rows, settings["covers"])


def _sum_moments(rows: Rows, unit: Floats) -> Moments:
    """Sum the standardized targets, predictions, their products and errors for the regression metrics."""
    y, p = _standardize(rows, unit)
    return Moments.from_rows([np.ones_like(y), y, p, y * y, p * p, y * p, (y - p) ** 2, np.abs(y - p)], rows.person)


def _estimate_metrics(moments: Moments, unit: Floats, outcome: Outcome) -> dict[str, Estimate | None]:
    """Return the regression metrics with intervals, in the target's unit, from the result of `_sum_moments`."""
    center, scale = map(float, unit)

    def select(*features: int) -> Moments:
        """Return the moments of the row count and the features with these indices."""
        return moments.combine([0], *([each] for each in features))

    def has_variance(first: int, second: int) -> bool:
        """Return whether a variable varies beyond rounding error.

        The variable is given by the feature indices of its sum and its squares.
        """
        n, total, squares = select(first, second).totals
        return bool(n * squares - total**2 > _CONSTANT * n * max(squares, 1e-6 * n))

    def compute_slope(n: Any, y: Any, p: Any, pp: Any, yp: Any) -> Any:
        """Compute the least-squares slope of targets on predictions from their sums."""
        return (n * yp - y * p) / (n * pp - p * p)

    measures = {
        "rmse": transform(select(6).estimate(lambda n, errors: np.sqrt(errors / n), "log"), scale),
        "mae": transform(select(7).estimate(lambda n, errors: errors / n, "log"), scale),
    }
    if has_variance(1, 3):
        unexplained = select(1, 3, 6).estimate(lambda n, y, yy, errors: n * errors / (n * yy - y * y), "log")
        measures["r2"] = transform(unexplained, -1, 1)
    if has_variance(2, 4):
        measures["calibration_slope"] = select(1, 2, 4, 5).estimate(compute_slope)
    if outcome == "count":
        measures["observed_over_expected"] = select(1, 2).estimate(
            lambda n, y, p: (n * center + scale * y) / (n * center + scale * p), "log"
        )
    else:
        measures["mean_error"] = transform(select(1, 2).estimate(lambda n, y, p: (y - p) / n), scale)
    return measures


def _choose_edges(mean: float, std: float, rows: float, outcome: Outcome) -> Floats:
    """Return quantiles of the predictions if they were normal, or log-normal for counts."""
    quantiles: Floats = special.ndtri(np.linspace(0, 1, curves.count_groups(rows) + 1)[1:-1])
    if outcome != "count" or mean <= 0:
        return mean + std * quantiles
    variance = math.log1p((std / mean) ** 2)
    return mean * np.exp(math.sqrt(variance) * quantiles - variance / 2)


def evaluate_numbers(name: str, arguments: Arrays, target: Variable, outcome: Outcome) -> Procedure[Findings]:
    """Evaluate predicted means of numbers or counts; see `quorate.statistics.evaluation.evaluate`."""
    first_scale = target.scale if target.scale > 0 else 1.0
    answers = yield Spread.make_query(name, arguments, unit=[target.center, first_scale])
    covers = metric_reports.choose_covers(answers)
    rows, sums, squares = answers.total["powers"].T
    means = sums / np.maximum(rows, 1)
    stds = first_scale * np.sqrt((squares / np.maximum(rows, 1) - means**2).clip(0))
    means = target.center + first_scale * means
    center, scale = float(means[0]), float(stds[0] if stds[0] > 1e-6 * first_scale else first_scale)
    edges = (_choose_edges(float(means[1]), float(stds[1]), float(rows[0]), outcome) - center) / scale
    answers = yield NumberMeasures.make_query(
        name,
        arguments,
        unit=[center, scale],
        covers=covers,
        edges=pad(edges, curves.CALIBRATION_BINS - 1, _UNUSED_EDGE),
    )
    limits, counts = (
        metric_reports.find_strictest_limits(*answers.by_site.values()),
        metric_reports.decode_counts(answers.total["counts"]),
    )
    curve, rows_per_person = Moments(answers.total["curve"]), counts["rows"] / max(counts["people"], 1)

    def is_safe(first: int, last: int) -> bool:
        """Return whether a range of calibration bins has enough rows, and no small count, to be published."""
        rows, total, _ = curve.totals.reshape(-1, 3)[first:last].sum(axis=0)
        is_rare = outcome == "count" and metric_reports.is_small(round(rows * center + scale * total), limits.min_cell)
        return round(rows) >= max(limits.min_people, limits.min_cell) * rows_per_person and not is_rare

    cuts = curves.merge_bins(range(curves.CALIBRATION_BINS + 1), is_safe)
    return publish(
        answers,
        covers,
        _estimate_metrics(Moments(answers.total["moments"]), np.array([center, scale]), outcome),
        calibration=curves.trace_calibration(curve, cuts, False, center, scale),
    )
