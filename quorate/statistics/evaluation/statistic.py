"""The base class of an evaluation's statistics, and the screening query."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from quorate.statistics import Arrays, Contribution, Query, Shapes, Site
from quorate.statistics.evaluation import disclosure
from quorate.statistics.evaluation.predictions import Source
from quorate.tasks.records import Floats

_PREFIX = "evaluation_"  # keeps the arguments of an evaluation apart from those of its predictor


@dataclass(frozen=True)
class EvaluationStatistic:
    """The base of a `Statistic` about predictions. A subclass sets the class variables, and defines `compute`."""

    source: Source

    suffix: ClassVar[str] = "measures"
    subject: ClassVar[str]
    settings: ClassVar[Shapes] = {}
    """The shapes of the arguments besides the predictor's."""
    summed: ClassVar[Shapes]
    own: ClassVar[Shapes] = disclosure.REPORT_OWN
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


class Screening(EvaluationStatistic):
    """The query for which counts a site will withhold; outcomes with another first query include it there."""

    suffix = "screening"
    subject = "which of this site's counts of events and of errors are too small to be shown, and its number of people"
    summed: ClassVar[Shapes] = disclosure.SCREENING_SUMMED
    own: ClassVar[Shapes] = disclosure.SCREENING_OWN

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        """Return a site's number of people, and flags for the counts that it will withhold."""
        rows = self.source.read(site, arguments)
        summed, own = disclosure.screen(disclosure.count_people(rows, self.source.outcome), site.disclosure)
        return Contribution(summed, own, rows.people)


def pad(values: Floats, length: int, fill: float) -> Floats:
    """Pad the last axis of `values` with `fill` to `length`, the fixed size of a query's argument."""
    return np.concatenate([values, np.full((*values.shape[:-1], length - values.shape[-1]), fill)], axis=-1)
