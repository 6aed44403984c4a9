"""What the statistics of an evaluation have in common."""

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
        """The name by which queries refer to it."""
        return f"{self.source.name}.{self.suffix}"

    @property
    def description(self) -> str:
        """What it reveals."""
        return self.subject

    @property
    def argument_shapes(self) -> Shapes:
        """The shapes of a query's arguments."""
        own = {_PREFIX + name: shape for name, shape in self.settings.items()}
        return {**self.source.predictor.argument_shapes, **own}

    @property
    def summed_shapes(self) -> Shapes:
        """The shapes of what is added up over the sites."""
        return self.summed

    @property
    def own_shapes(self) -> Shapes:
        """The shapes of what the server reads of each site."""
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
    """Which of its counts a site will withhold; outcomes with another first query ask for this there."""

    suffix = "screening"
    subject = "which of this site's counts of events and of errors are too small to be shown, and its number of people"
    summed: ClassVar[Shapes] = disclosure.SCREENING_SUMMED
    own: ClassVar[Shapes] = disclosure.SCREENING_OWN

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        """Answer a query."""
        rows = self.source.read(site, arguments)
        summed, own = disclosure.screen(disclosure.count_people(rows, self.source.outcome), site.disclosure)
        return Contribution(summed, own, rows.people)


def pad(values: Floats, length: int, fill: float) -> Floats:
    """Extend the last axis to the fixed length of an argument."""
    return np.concatenate([values, np.full((*values.shape[:-1], length - values.shape[-1]), fill)], axis=-1)
