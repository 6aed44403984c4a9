"""Is federating worth it for a site? The paired difference between the federated model and the site's own one.

Both models predict the same rows, so the difference is more precise than either measure. Its interval is about these
two fitted models on new people of the site. It is not corrected for the number of sites.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from quorate.statistics import Arrays, Contribution, Procedure, Shapes
from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.answers.predictions import ComparisonView, Evaluated
from quorate.statistics.evaluation.classes import compute_brier_scores
from quorate.statistics.evaluation.concordance import count_pairs
from quorate.statistics.evaluation.findings import _UNAPPROVED
from quorate.statistics.evaluation.histogram import rank_rows
from quorate.statistics.evaluation.intervals import Moments, make_interval, sum_by_person
from quorate.statistics.evaluation.statistic import EvaluationStatistic
from quorate.statistics.inputs.predictions import Outcome, Predictor, Rows
from quorate.statistics.results import Estimate, Gain, Validation

MEASURES: dict[Outcome, str] = {
    "binary": "auc",
    "classes": "brier",
    "number": "rmse",
    "count": "rmse",
    "survival": "concordance",
}
"""The metric by which two models are compared, for each kind of outcome."""
_HIGHER_IS_BETTER = ("auc", "concordance")


def estimate_difference(federated: Rows, own: Rows, outcome: Outcome) -> Estimate | None:
    """Return the federated model's metric minus that of the site's own model, on the same rows."""
    models, person, ones = (federated, own), own.person, np.ones_like(own.target)
    if outcome == "binary":
        (first, first_influences), (second, second_influences) = (rank_rows(own.target, m.predicted) for m in models)
        by_person = sum_by_person(first_influences - second_influences, person)
        people = min(Moments.from_rows([own.target == each], person).effective_people for each in (0, 1))
        return make_interval(first - second, math.sqrt(by_person @ by_person), people)
    if outcome == "survival":
        (concordant, comparable), (others, _) = map(count_pairs, models)
        moments = Moments.from_rows([own.target, concordant - others, comparable], person)
        value, std_error = moments.linearize(lambda _, more, pairs: more / pairs)
        return make_interval(value, 2 * std_error, moments.effective_people)
    if outcome == "classes":
        moments = Moments.from_rows([ones, compute_brier_scores(federated) - compute_brier_scores(own)], person)
        return moments.estimate(lambda rows, errors: errors / rows)
    moments = Moments.from_rows([ones, *((each.target - each.predicted) ** 2 for each in models)], person)
    return moments.estimate(lambda rows, first, second: np.sqrt(first / rows) - np.sqrt(second / rows))


@dataclass(frozen=True)
class PairedDifference(EvaluationStatistic):
    """The statistic of a site's difference in a metric between the federated model and its own model.

    Args:
        baseline: The predictions of the site's own model.
    """

    baseline: Predictor

    suffix = "gain"
    subject = "the difference in quality between the federated model and this site's own, unless it rests on few people"
    summed: ClassVar[Shapes] = {}
    own: ClassVar[Shapes] = {"difference": (3,)}

    @property
    def argument_shapes(self) -> Shapes:
        """The shapes of both predictors' arguments."""
        return {**self.source.predictor.argument_shapes, **self.baseline.argument_shapes}

    @property
    def _view(self) -> ComparisonView:
        return ComparisonView(self.source, self.baseline, estimate_difference)

    def _summarize(self, site: Evaluated, arguments: Arrays) -> Contribution:
        """Return a site's difference between the two models with its interval; NaN if it has too few people."""
        assert site.difference is not None
        return Contribution({}, {"difference": site.difference}, site.rows.people)


def judge(measure: str, difference: Estimate | None) -> Gain:
    """Return the verdict on a difference: "better" or "worse" only if its interval excludes 0."""
    if difference is None or difference.lower is None or difference.upper is None:
        note = "too few people, events or non-events to compare the models, or the site has no model of its own"
        return Gain(measure=measure, verdict="can't tell", note=note)
    is_unclear = difference.lower <= 0 <= difference.upper
    is_better = (difference.lower > 0) == (measure in _HIGHER_IS_BETTER)
    if measure in ("auc", "concordance"):  # a normal interval can pass the largest possible difference
        bounds = {"lower": max(difference.lower, -1.0), "upper": min(difference.upper, 1.0)}
        difference = difference.model_copy(update=bounds)
    if is_unclear:
        return Gain(measure=measure, difference=difference, verdict="can't tell")
    return Gain(measure=measure, difference=difference, verdict="better" if is_better else "worse")


def evaluate_gains(name: str, arguments: Arrays, validation: Validation, outcome: Outcome) -> Procedure[Validation]:
    """Add each site's gain to the result of `evaluate`, in one query.

    Args:
        arguments: The arguments of the predictor and of the baseline.
    """
    answers = yield PairedDifference.make_query(name, arguments)
    if validation.design == "overlapping":  # the model that has memorized more would win
        return validation
    gains = {}
    for site, own in sorted(answers.by_site.items()):
        numbers, performance = own["difference"], validation.by_site.get(site)
        if performance is not None and performance.note == _UNAPPROVED:
            continue
        if outcome == "binary" and (performance is None or performance.events is None):
            numbers = numbers.round(2)  # like the site's AUC
        gains[site] = judge(MEASURES[outcome], metric_reports.decode_estimate(numbers))
    if not gains:
        return validation
    method = (
        "A gain is the federated model's measure minus that of the site's own model on the same rows, with a paired"
        " interval that is not corrected for the number of sites."
    )
    return validation.model_copy(update={"gains": gains, "method": f"{validation.method} {method}"})
