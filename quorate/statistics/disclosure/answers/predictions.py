"""The views of an evaluation: the true outcomes and predictions, or none until the operator approves them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from quorate.statistics import Arrays, Contribution, Disclosure, Site
from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.answers.gate import GatedAnswer
from quorate.statistics.disclosure.answers.support import Support
from quorate.statistics.results import Estimate
from quorate.tasks.people.counting import count_people
from quorate.tasks.records import Floats

if TYPE_CHECKING:
    from quorate.statistics.inputs.predictions import Outcome, Predictor, Rows, Source


class Evaluated(NamedTuple):
    """The evaluated rows of a site, with its number and its limits.

    Args:
        difference: In a comparison of two models, the difference of their metric, and its bounds (3,).
    """

    rows: Rows
    number: int
    disclosure: Disclosure
    difference: Floats | None = None


@dataclass(frozen=True)
class PredictionsView:
    """Hands out the evaluated rows."""

    source: Source

    def read(self, site: Site, arguments: Arrays) -> Evaluated:
        (rows,) = self._predict(site, arguments, self.source.predictor)
        return Evaluated(rows, site.number, site.disclosure)

    def count_support(self, site: Site, data: Evaluated) -> Support:
        return Support([count_people(data.rows._people)])

    def _predict(self, site: Site, arguments: Arrays, *models: Predictor) -> list[Rows]:
        """Return the rows with each model's predictions. A bin or a sum of errors can be one person's."""
        records, predictions = zip(*(each.predict(site, arguments) for each in models), strict=True)
        if metric_reports.needs_approval(site.disclosure):
            return self.source.align(records[0].select(np.arange(0)), *(each[:0] for each in predictions))
        is_seen = self.source._reads_test_rows and site._has_seen_test_rows()
        is_checked = self.source._checks_outcome and site._read_facts is not None and site._read_facts().is_compared
        aligned = self.source.align(records[0], *predictions)
        return [each._replace(is_seen=is_seen, is_checked=is_checked) for each in aligned]


@dataclass(frozen=True)
class ComparisonView(PredictionsView):
    """Also hands out the difference to a site's own model.

    Args:
        compare: Computes the difference from the rows of both models.
    """

    baseline: Predictor
    compare: Callable[[Rows, Rows, Outcome], Estimate | None]

    def read(self, site: Site, arguments: Arrays) -> Evaluated:
        outcome = self.source.outcome
        federated, own = self._predict(site, arguments, self.source.predictor, self.baseline)
        difference = None
        is_large = metric_reports.allows_measures(metric_reports.count_people(own, outcome), site.disclosure)
        if is_large and not site.disclosure.keeps_results:
            difference = self.compare(federated, own, outcome)
        numbers = metric_reports.encode_estimate(difference)
        if outcome == "binary":  # the exact fraction would reveal the number of events, which the site may withhold
            numbers = numbers.round(3)
        return Evaluated(federated, site.number, site.disclosure, numbers)


def is_evaluation(answer: Contribution) -> bool:
    """Return whether an answer was computed from the evaluated rows."""
    return isinstance(answer, GatedAnswer) and issubclass(answer.view, PredictionsView)
