"""Score tests that the coefficients of a Cox regression change linearly with time.

They equal R's `cox.zph(fit, transform = "identity")`. Source: Grambsch and Therneau, "Proportional hazards tests and
diagnostics based on weighted residuals", Biometrika 81(3), 1994.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from scipy.special import chdtrc

from quorate.core.warning_kinds import DataLimit, WarningText
from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes
from quorate.statistics.base import SingleQuery
from quorate.statistics.disclosure.answers.gate import GatedStatistic
from quorate.statistics.disclosure.answers.model_rows import ModelRows, ModelView
from quorate.statistics.inputs.design import Design
from quorate.statistics.regression.fit import Fit
from quorate.statistics.regression.joint_tests import compute_chi_square, group_by_term
from quorate.statistics.regression.labels import list_names
from quorate.statistics.regression.site_sums import count_triangle, pack, unpack
from quorate.statistics.results import HypothesisTest
from quorate.statistics.risk_sets import RiskSets

ALL_TERMS = "(all terms)"
_LEVEL = 0.01


def build_risk_sets(rows: ModelRows, design: Design) -> RiskSets | None:
    """Return the risk sets of a site's rows at a query's coefficients; None without an event."""
    if not rows.y.any():
        return None
    records = rows.records
    return RiskSets(rows.x, rows.y, records.time, records.entry, rows.etas[0], design.settings.ties == "efron")


@dataclass(frozen=True)
class TimeTrends(SingleQuery, GatedStatistic[ModelRows]):
    """The gradient with the events' times as weights, and the information with their powers 0, 1 and 2."""

    design: Design
    name = "regression.time_trends"
    description = "the Cox regression's gradient and Hessian, weighted by time"

    @property
    def summed_shapes(self) -> Shapes:
        return {"gradient": (self.design.width,), "information": (3, count_triangle(self.design.width))}

    @property
    def argument_shapes(self) -> Shapes:
        return {"coefficients": (self.design.width,)}

    @property
    def _view(self) -> ModelView:
        return ModelView(self.design, weighs_by_time=True)

    def _summarize(self, data: ModelRows, arguments: Arrays) -> Contribution:
        summed = {name: np.zeros(shape) for name, shape in self.summed_shapes.items()}
        sets = build_risk_sets(data, self.design)
        if sets is not None:
            times = data.records.time[sets.events]
            summed["gradient"] = times @ sets.compute_residuals()
            summed["information"] = np.stack([pack(sets.sum_variances(times**power)) for power in range(3)])
        return Contribution(summed, {}, data.people)


def check_proportional_hazards(fit: Fit) -> Procedure[list[HypothesisTest]]:
    """Return a test of each term, and one of all. The fit must have a maximum."""
    problem = fit.model.problem
    total = (yield Query(TimeTrends.name, {"coefficients": fit.model.coefficients})).total
    block = np.ix_(problem.columns, problem.columns)
    constant, linear, square = (unpack(each, problem.design.width)[block] for each in total["information"])
    covariance = square - linear @ np.linalg.solve(constant, linear)
    varies = np.diag(covariance) > 1e-10 * np.diag(square)  # unless all events have one time
    tests = []
    for term, places in (group_by_term(problem) | {ALL_TERMS: list(range(len(problem.columns)))}).items():
        value = compute_chi_square(total["gradient"][problem.columns], covariance, places)
        if value is not None and varies[places].all():
            df = len(places)
            p_value = float(chdtrc(df, value))
            tests.append(
                HypothesisTest(test="proportional hazards", term=term, statistic=value, df=df, p_value=p_value)
            )
    return tests


def warn_of_trends(tests: Sequence[HypothesisTest]) -> list[WarningText]:
    """Return a warning if the test of a term fails at the level of 1 % for all terms together."""
    single = [each for each in tests if each.term != ALL_TERMS]
    failed = [each.term for each in single if each.p_value < _LEVEL / len(single)]
    if not failed:
        return []
    return [
        DataLimit(
            f"The hazards may not be proportional for {list_names(failed)} (p < {_LEVEL:g}). A hazard ratio is then an"
            " average over the follow-up."
        )
    ]
