"""The base class of an evaluation's statistics, and the screening query."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from quorate.statistics import Arrays, Contribution, Query, Shapes
from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.answers.gate import GatedStatistic, View
from quorate.statistics.disclosure.answers.predictions import (
    Evaluated,
    PredictionsView,
)
from quorate.statistics.inputs.predictions import Rows, Source
from quorate.tasks.records import Floats

_PREFIX = "evaluation_"  # keeps the arguments of an evaluation apart from those of its predictor
_NO_SUMS = -2.0  # in place of the covering sites, of which none is needed without sums


@dataclass(frozen=True)
class EvaluationStatistic(GatedStatistic[Evaluated]):
    """The base of a `Statistic` about predictions. A subclass sets the class variables, and `_summarize`."""

    source: Source

    suffix: ClassVar[str] = "measures"
    subject: ClassVar[str]
    settings: ClassVar[Shapes] = {}
    """The shapes of the arguments besides the predictor's."""
    summed: ClassVar[Shapes]
    own: ClassVar[Shapes] = metric_reports.REPORT_OWN
    queries: ClassVar[int] = 1

    @property
    def name(self) -> str:
        """The name by which queries refer to this statistic."""
        return f"{self.source.name}.{self.suffix}"

    @property
    def description(self) -> str:
        """What the statistic reveals, as a noun phrase for a site's log."""
        return self.subject

    @property
    def argument_shapes(self) -> Shapes:
        """The shapes of a query's arguments."""
        own = {_PREFIX + name: shape for name, shape in self.settings.items()}
        return {**self.source.predictor.argument_shapes, **own}

    @property
    def summed_shapes(self) -> Shapes:
        """The shapes of the arrays that are summed over the sites."""
        return self.summed

    @property
    def own_shapes(self) -> Shapes:
        """The shapes of the arrays that the server reads from each site separately."""
        return self.own

    @property
    def max_queries(self) -> int:
        """The number of different queries that a site answers."""
        return self.queries

    @property
    def separates_sites(self) -> bool:
        """False: no sum is asked for with and without a site."""
        return False

    @classmethod
    def make_query(cls, name: str, arguments: Arrays, **settings: object) -> Query:
        """Return a query with the predictor's arguments and the statistic's own."""
        own = {_PREFIX + key: np.asarray(each, dtype=np.float64) for key, each in settings.items()}
        return Query(f"{name}.{cls.suffix}", {**arguments, **own})

    def read_settings(self, arguments: Arrays) -> dict[str, Floats]:
        """Return the statistic's own arguments of a query."""
        return {name: arguments[_PREFIX + name] for name in self.settings}

    @property
    def _view(self) -> View[Evaluated]:
        return PredictionsView(self.source)

    def _voids_sum(self, own: Arrays) -> bool:
        """Return whether a site lacks an approval, so that the sum would be of fewer sites than the others expect."""
        return metric_reports.lacks_approval(own)

    def _contribute(self, summed: Arrays, own: Arrays, rows: Rows, covers: Floats) -> Contribution:
        """Return the answer with a site's report; its sums are 0 if the server has found too few sites with rows."""
        if (covers == _NO_SUMS).all():
            summed = {name: np.zeros_like(each) for name, each in summed.items()}
        return Contribution(summed, own, rows.people)


def _decline_sums(query: Query) -> Query:
    """Return a query that asks only for the sites' own reports."""
    name = _PREFIX + "covers"
    if name not in query.arguments:
        return query
    return query._replace(arguments={**query.arguments, name: np.full(metric_reports.COVERS_SHAPE, _NO_SUMS)})


class Screening(EvaluationStatistic):
    """The query for which counts a site will withhold; outcomes with another first query include it there."""

    suffix = "screening"
    subject = "which of this site's counts of events and of errors are too small to be shown, and its number of people"
    summed: ClassVar[Shapes] = metric_reports.SCREENING_SUMMED
    own: ClassVar[Shapes] = metric_reports.SCREENING_OWN

    def _summarize(self, site: Evaluated, arguments: Arrays) -> Contribution:
        """Return a site's number of people, and flags for the counts that it will withhold."""
        rows = site.rows
        summed, own = metric_reports.screen(metric_reports.count_people(rows, self.source.outcome), site.disclosure)
        return Contribution(summed, own, rows.people)


def pad(values: Floats, length: int, fill: float) -> Floats:
    """Pad the last axis of `values` with `fill` to `length`, the fixed size of a query's argument."""
    return np.concatenate([values, np.full((*values.shape[:-1], length - values.shape[-1]), fill)], axis=-1)
