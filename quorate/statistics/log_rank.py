"""The log-rank test over all follow-up. It is stratified by site, so it is exact although no time leaves a site.

A site at which people have several rows sends a cluster-robust covariance. Source: Therneau and Grambsch, "Modeling
survival data", 2000, section 8.2 (the robust score test).
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
from scipy.special import chdtrc

from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes
from quorate.statistics.base import SingleQuery
from quorate.statistics.disclosure.answers.cohort_rows import (
    RecordsView,
    UnscreenedView,
)
from quorate.statistics.disclosure.answers.gate import GatedStatistic
from quorate.statistics.results import HypothesisTest
from quorate.statistics.risk_sets import RiskSets
from quorate.tasks.records import Floats, Records, Schema


@dataclass(frozen=True)
class LogRankSums(SingleQuery, GatedStatistic[Records]):
    """Observed minus expected events in the categories of the predictor `group`, and their covariance.

    Args:
        is_screened: Whether the screening counts each category's events, as that of a regression does.
    """

    schema: Schema
    group: int
    is_screened: bool = True
    name = "survival.log_rank"
    description = "sums of observed minus expected events of each curve, with their variances"

    @property
    def summed_shapes(self) -> Shapes:
        levels = len(self.schema.predictors[self.group].categories)
        return {"rows": (levels,), "excess": (levels,), "covariance": (levels, levels)}

    @property
    def _view(self) -> RecordsView:
        schema = replace(self.schema, has_groups=True)  # a site's rule `person` makes groups, too
        return RecordsView(schema) if self.is_screened else UnscreenedView(schema)

    def _summarize(self, records: Records, arguments: Arrays) -> Contribution:
        summed = {name: np.zeros(shape) for name, shape in self.summed_shapes.items()}
        levels = len(summed["rows"])
        rows = records.select(np.isfinite(records.time) & (records.values[:, self.group] < levels))
        x = (rows.values[:, [self.group]] == np.arange(levels)).astype(np.float64)
        is_event = rows.target == self.schema.event
        summed["rows"] = x.sum(axis=0)
        if is_event.any():
            sets = RiskSets(x, is_event, rows.time, rows.entry, np.zeros(len(rows)), is_efron=False)
            summed["excess"] = sets.compute_residuals().sum(axis=0)
            summed["covariance"] = self._estimate_covariance(sets, rows)
        return Contribution(summed, {}, records.count_people())

    def _estimate_covariance(self, sets: RiskSets, rows: Records) -> Floats:
        people, person = np.unique(rows.person, return_inverse=True)
        if len(people) == len(rows):
            return sets.sum_variances((sets.total - sets.tied) / np.maximum(sets.total - 1, 1))
        scores = sets.compute_scores()
        by_person = np.zeros((len(people), scores.shape[1]))
        np.add.at(by_person, person, scores)
        return by_person.T @ by_person * len(people) / max(len(people) - 1, 1)  # the site's hazard costs one of them


def compare_curves(schema: Schema, group: int) -> Procedure[HypothesisTest | None]:
    """Return the test; None unless all groups can be compared within sites."""
    total = (yield Query(LogRankSums.name, {})).total
    compared = np.flatnonzero(total["rows"] > 0.5)[1:]
    covariance = total["covariance"][np.ix_(compared, compared)]
    if not len(compared) or np.linalg.eigvalsh(covariance)[0] < 1e-8:
        return None
    excess = total["excess"][compared]
    value = float(excess @ np.linalg.solve(covariance, excess))
    name = schema.predictors[group].name
    p_value = float(chdtrc(len(compared), value))
    return HypothesisTest(test="log-rank", term=name, statistic=value, df=len(compared), p_value=p_value)


def describe_test(test: HypothesisTest, sites: int) -> str:
    """Return a sentence with the result."""
    p = "< 0.001" if test.p_value < 0.001 else f"= {test.p_value:.2g}"
    strata = ", stratified by site" if sites > 1 else ""
    return (
        f"Log-rank test over all follow-up{strata}: chi-square {test.statistic:.2f} ({test.df} df), p {p}. It omits"
        " rows that belong to no group's curve."
    )
