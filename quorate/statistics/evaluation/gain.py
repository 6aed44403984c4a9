"""Is federating worth it for a site? The paired difference between the federated model and the site's own one.

Both models predict the same rows, so the difference is more precise than either measure. Its interval is about these
two fitted models on new people of the site. It is not corrected for the number of sites.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from quorate._disclosure.answers.predictions import coarsen_rows
from quorate._disclosure.answers.support import find_group_size, list_group_sizes
from quorate._disclosure.people.grouping import coarsen_values
from quorate.statistics import Arrays, Contribution, Procedure, Shapes, Site
from quorate.statistics.evaluation import disclosure
from quorate.statistics.evaluation.classes import compute_brier_scores
from quorate.statistics.evaluation.concordance import count_pairs
from quorate.statistics.evaluation.histogram import rank_rows
from quorate.statistics.evaluation.intervals import Moments, make_interval, sum_by_person
from quorate.statistics.evaluation.predictions import Outcome, Predictor, Rows
from quorate.statistics.evaluation.statistic import EvaluationStatistic
from quorate.statistics.results import Estimate, Gain, Validation
from quorate.tasks.records import Floats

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

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        """Return a site's difference between the two models with its interval; NaN if it has too few people."""
        outcome = self.source.outcome
        federated, own = self._read_pair(site, arguments)
        size = find_group_size(site.disclosure)
        if size > 1:
            return Contribution({}, {"difference": self._compare_coarsely(site, federated, own)}, own.people)
        is_allowed = disclosure.allows_measures(disclosure.count_people(own, outcome), site.disclosure)
        difference = estimate_difference(federated, own, outcome) if is_allowed else None
        numbers = disclosure.encode_estimate(difference)
        # The exact fraction of a difference of AUCs would reveal the number of events, which the site may withhold.
        return Contribution({}, {"difference": numbers.round(3) if outcome == "binary" else numbers}, own.people)

    def _read_pair(self, site: Site, arguments: Arrays) -> list[Rows]:
        """Return the exact rows with the federated model's predictions, and with those of the site's own model."""
        records, predicted = self.source.predictor.predict(site, arguments)
        return self.source.align(records, predicted, self.baseline.predict(site, arguments)[1])

    def _compare_coarsely(self, site: Site, federated: Rows, own: Rows) -> Floats:
        """Return the rounded difference and its bounds (3,) at a site with rules; NaN if it has too few groups."""
        outcome = self.source.outcome
        size = site.disclosure.min_cell
        models = [coarsen_rows(each, outcome, site.disclosure) for each in (federated, own)]
        counts = disclosure.count_people(models[1], outcome)
        if disclosure._has_few_groups(counts, size) or not disclosure.allows_measures(counts, site.disclosure):
            return disclosure.encode_estimate(None)
        if outcome in ("binary", "survival"):  # a paired comparison needs the same outcomes for both models
            models = [federated, own]
            for step in list_group_sizes(site.disclosure):
                models = [
                    each._replace(predicted=coarsen_values(each.predicted, each._people, step)) for each in models
                ]
        numbers = disclosure.encode_estimate(estimate_difference(models[0], models[1], outcome))
        if outcome in ("number", "count"):
            return np.array([float(f"{each:.2g}") for each in numbers])
        return numbers.round(2)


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
    gains = {}
    for site, own in sorted(answers.by_site.items()):
        numbers, performance = own["difference"], validation.by_site.get(site)
        if outcome == "binary" and (performance is None or performance.events is None):
            numbers = numbers.round(2)  # like the site's AUC
        gains[site] = judge(MEASURES[outcome], disclosure.decode_estimate(numbers))
    method = (
        "A gain is the federated model's measure minus that of the site's own model on the same rows, with a paired"
        " interval that is not corrected for the number of sites."
    )
    return validation.model_copy(update={"gains": gains, "method": f"{validation.method} {method}"})
