"""The evaluation of probabilities of an event.

Queries of `Ranks` refine the pooled histogram and take Newton steps for the calibration slope. One query of
`BinaryMeasures` then collects all other sums, and each site's own measures. Sites receive the edges of the histograms,
but of the pooled counts only what the published ROC curve shows.
"""

from __future__ import annotations

import math
from typing import ClassVar

import numpy as np

from quorate.core.auc import compute_binned_auc
from quorate.statistics import Answers, Arrays, Contribution, Procedure, Shapes
from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.answers.predictions import Evaluated
from quorate.statistics.evaluation import curves
from quorate.statistics.evaluation.findings import Findings, publish
from quorate.statistics.evaluation.histogram import (
    MAX_EDGES,
    TOLERANCE,
    Histogram,
    compute_influences,
    find_bins,
    make_auc_interval,
    rank_rows,
    sum_bins,
)
from quorate.statistics.evaluation.intervals import Moments, sum_by_person
from quorate.statistics.evaluation.slope import Line, estimate_slope, fit_line, solve_step, sum_derivatives
from quorate.statistics.evaluation.statistic import EvaluationStatistic, pad
from quorate.statistics.inputs.predictions import Rows
from quorate.statistics.logits import MAX_LOGIT, compute_logits
from quorate.statistics.results import Estimate
from quorate.tasks.records import Floats

_UNUSED_EDGE = 2.0  # above all probabilities
_ROWS, _TRUE_POSITIVE, _FALSE_NEGATIVE, _FALSE_POSITIVE, _TRUE_NEGATIVE, _PREDICTED, _SQUARED_ERROR = range(7)
_EVENT, _NON_EVENT = (_TRUE_POSITIVE, _FALSE_NEGATIVE), (_FALSE_POSITIVE, _TRUE_NEGATIVE)


class Ranks(EvaluationStatistic):
    """The histogram of a site's predictions, and its derivatives for the calibration slope."""

    suffix = "ranks"
    subject = (
        "histograms of the predicted probabilities with and without the event, summed over the sites; this site's"
        " number of people, and which of its counts are too small to be shown"
    )
    settings: ClassVar[Shapes] = {"threshold": (), "edges": (MAX_EDGES,), "line": (4,)}
    summed: ClassVar[Shapes] = {**metric_reports.SCREENING_SUMMED, "bins": (4, MAX_EDGES + 1), "derivatives": (5, 2)}
    own: ClassVar[Shapes] = metric_reports.SCREENING_OWN
    queries = 10

    def _summarize(self, site: Evaluated, arguments: Arrays) -> Contribution:
        """Return a site's prediction histogram, its calibration derivatives, and its disclosure screening."""
        rows = site.rows
        settings = self.read_settings(arguments)
        line, logits = Line(*settings["line"]), compute_logits(rows.predicted)
        counts = metric_reports.count_people(rows, "binary", float(settings["threshold"]))
        summed, own = metric_reports.screen(counts, site.disclosure)
        summed |= {
            "bins": sum_bins(rows.target, rows.predicted, settings["edges"]),
            "derivatives": sum_derivatives(line, rows.target, logits, rows.person),
        }
        return Contribution(summed, own, rows.people)


class BinaryMeasures(EvaluationStatistic):
    """The sums for the pooled binary metrics and their intervals, and a site's own metrics."""

    subject = (
        "sums of predictions and errors over the sites, and this site's AUC, Brier score, calibration, sensitivity,"
        " specificity and accuracy with its numbers of rows and events, unless they would reveal a small count"
    )
    settings: ClassVar[Shapes] = {
        "threshold": (),
        "covers": metric_reports.COVERS_SHAPE,
        "line": (4,),
        "calibration_edges": (curves.CALIBRATION_BINS - 1,),
        "roc_edges": (curves.ROC_BINS - 1,),
        "influences": (2, curves.ROC_BINS),
    }
    summed: ClassVar[Shapes] = {
        **metric_reports.REPORT_SUMMED,
        "moments": (8, 8),
        "derivatives": (5, 2),
        "curve": curves.CURVE_SHAPE,
        "squared_influences": (2,),
    }

    def _summarize(self, site: Evaluated, arguments: Arrays) -> Contribution:
        """Return a site's sums for the pooled binary metrics and curves, and its own report."""
        rows = site.rows
        settings = self.read_settings(arguments)
        is_event, is_positive = rows.target == 1, rows.predicted >= settings["threshold"]
        cells = [is_event & is_positive, is_event & ~is_positive, ~is_event & is_positive, ~is_event & ~is_positive]
        counts = metric_reports.count_people(rows, "binary", float(settings["threshold"]))
        features = [np.ones_like(rows.target), *cells, rows.predicted, (rows.target - rows.predicted) ** 2]
        moments = Moments.from_rows(features, rows.person)
        measures = _estimate_means(moments) | _estimate_exactly(rows, moments)
        summed, own = metric_reports.encode_report(site, rows, counts, measures, settings["covers"])
        bins = find_bins(rows.predicted, settings["roc_edges"])
        influences = settings["influences"].clip(-1e9, 1e9)[is_event.astype(np.int64), bins]
        by_person, logits = sum_by_person(influences, rows.person), compute_logits(rows.predicted)
        summed |= {
            "moments": moments.gram,
            "derivatives": sum_derivatives(Line(*settings["line"]), rows.target, logits, rows.person),
            "curve": curves.sum_curve(rows.target, rows.predicted, rows.person, settings["calibration_edges"]),
            "squared_influences": np.array([by_person @ by_person, influences @ influences]),
        }
        return self._contribute(summed, own, rows, settings["covers"])


def _estimate_means(moments: Moments) -> dict[str, Estimate | None]:
    """Return the binary metrics that are ratios of sums, such as the Brier score and accuracy, with intervals."""
    return {
        "brier": moments.combine([_ROWS], [_SQUARED_ERROR]).estimate(lambda rows, errors: errors / rows, "logit"),
        "observed_over_expected": moments.combine([_ROWS], _EVENT, [_PREDICTED]).estimate(
            lambda _, observed, expected: observed / expected, "log"
        ),
        "sensitivity": moments.estimate_share(_EVENT, [_TRUE_POSITIVE]),
        "specificity": moments.estimate_share(_NON_EVENT, [_TRUE_NEGATIVE]),
        "accuracy": moments.estimate_share([_ROWS], [_TRUE_POSITIVE, _TRUE_NEGATIVE]),
    }


def _estimate_auc(auc: float, variance: float, moments: Moments) -> Estimate | None:
    """Return an AUC with its interval, given the sum of the squared influences of people."""
    classes = [moments.combine(each) for each in (_EVENT, _NON_EVENT)]
    smaller = min(classes, key=lambda each: each.effective_people)
    rows, people = smaller.totals[0], smaller.effective_people
    # The influences are corrected for the degrees of freedom of rows; with clusters, those of people count.
    correction = people / (people - 1) * (rows - 1) / rows if people > 1 else math.nan
    return make_auc_interval(auc, math.sqrt(max(variance, 0.0) * correction), people)


def _allow_for_ties(auc: Estimate | None, error: float) -> Estimate | None:
    """Widen an interval by the most that predictions which no bin has told apart can have moved the AUC."""
    if auc is None or auc.lower is None or auc.upper is None:
        return auc
    return Estimate(value=auc.value, lower=max(auc.lower - error, 0.0), upper=min(auc.upper + error, 1.0))


def _estimate_exactly(rows: Rows, moments: Moments) -> dict[str, Estimate | None]:
    """Return the AUC and the calibration slope of one site's rows."""
    auc, influences = rank_rows(rows.target, rows.predicted)
    by_person, logits = sum_by_person(influences, rows.person), compute_logits(rows.predicted)
    measures = {"auc": _estimate_auc(auc, float(by_person @ by_person), moments)}
    line = fit_line(logits, np.stack([1 - rows.target, rows.target]))
    if line is not None:
        derivatives = sum_derivatives(line, rows.target, logits, rows.person)
        measures["calibration_slope"] = estimate_slope(line, derivatives, moments.effective_people)
    return measures


def _refine_histogram(
    name: str, arguments: Arrays, threshold: float
) -> Procedure[tuple[Histogram, Line | None, Answers]]:
    """Refine the histogram by querying `Ranks` repeatedly.

    Return the pooled histogram, a nearly converged calibration line, and the last answers.
    """
    edges, histogram, line = Histogram.make_first_edges(threshold), None, None
    for _ in range(Ranks.queries):
        answers = yield Ranks.make_query(
            name, arguments, threshold=threshold, edges=pad(edges, MAX_EDGES, _UNUSED_EDGE), line=line or Line()
        )
        newest = Histogram(edges, np.rint(answers.total["bins"][:, : len(edges) + 1]))
        histogram = newest if histogram is None else histogram.merge(newest)
        step: Floats | None = None if line is None else solve_step(answers.total["derivatives"])
        size = math.inf if step is None or line is None else np.abs(step).max() / max(1, abs(line.slope))
        if size > 0.5 and len(edges):
            line = fit_line(histogram.find_logit_ranges().clip(-MAX_LOGIT, MAX_LOGIT).mean(axis=0), histogram.counts)
        else:
            line = None if step is None or line is None else line.advance(step / max(1, 2 * size))
        edges = histogram.refine()
        if not len(edges) and (line is None or size < 0.03):
            break
    assert histogram is not None
    return histogram, line, answers


def _select_edges(histogram: Histogram, cuts: list[int], bins: int) -> Floats:
    """Return the histogram's edges at the inner `cuts`, padded to `bins - 1` values."""
    return pad(histogram.edges[np.array(cuts[1:-1], dtype=np.int64) - 1], bins - 1, _UNUSED_EDGE)


def evaluate_binary(name: str, arguments: Arrays, threshold: float) -> Procedure[Findings]:
    """Evaluate predicted probabilities of an event; see `quorate.statistics.evaluation.evaluate`."""
    histogram, line, answers = yield from _refine_histogram(name, arguments, threshold)
    counts, rows = histogram.counts, float(histogram.counts.sum())
    rows_per_person = rows / max(round(float(answers.total["people"])), 1)
    limits = metric_reports.find_strictest_limits(*answers.by_site.values())
    covers = metric_reports.choose_covers(answers)
    calibration_cuts, roc_cuts = curves.choose_cuts(histogram, threshold, limits, rows_per_person)
    coarse = np.add.reduceat(counts, roc_cuts[:-1], axis=1)
    answers = yield BinaryMeasures.make_query(
        name,
        arguments,
        threshold=threshold,
        covers=covers,
        line=line or Line(),
        calibration_edges=_select_edges(histogram, calibration_cuts, curves.CALIBRATION_BINS),
        roc_edges=_select_edges(histogram, roc_cuts, curves.ROC_BINS),
        influences=pad(rows * compute_influences(coarse), curves.ROC_BINS, 0.0),
    )
    moments = Moments(answers.total["moments"])
    # DeLong's variance of the fine histogram is multiplied by the effect that clusters have on that of the coarse one.
    of_people, of_rows = answers.total["squared_influences"]
    design_effect = of_people / of_rows if of_rows > 1e-6 else rows_per_person
    variance = float((counts * compute_influences(counts) ** 2).sum() * design_effect)
    measures = _estimate_means(moments) | {"auc": _estimate_auc(compute_binned_auc(counts), variance, moments)}
    if line is not None:
        measures["calibration_slope"] = estimate_slope(line, answers.total["derivatives"], moments.effective_people)
    error = float(histogram.bound_errors().sum())
    if error > TOLERANCE:
        measures["auc"] = _allow_for_ties(measures["auc"], error)
    curve = Moments(answers.total["curve"])
    return publish(
        answers,
        covers,
        measures,
        has_events=True,
        roc=curves.trace_roc(coarse),
        calibration=curves.trace_calibration(curve, range(len(calibration_cuts)), is_binary=True),
    )
