"""Robust standard errors for few groups, with which the sandwich estimator is too small.

A fit follows each group's own errors, so residuals understate them. The jackknife (CR3) measures how far the estimates
move without each group, by one step of Newton's method. Its intervals are Student's.

Sources:
    MacKinnon, Nielsen and Webb, "Fast and reliable jackknife and bootstrap methods for cluster-robust inference",
    Journal of Applied Econometrics 38(5), 2023.
    Mancl and DeRouen, "A covariance estimator for GEE with improved small-sample properties", Biometrics 57(1), 2001.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np

from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes
from quorate.statistics.base import SingleQuery
from quorate.statistics.disclosure.answers.gate import GatedStatistic
from quorate.statistics.disclosure.answers.model_rows import ModelRows, ModelView, limit_coefficients
from quorate.statistics.inputs.design import Design
from quorate.statistics.regression.fit import Fit
from quorate.statistics.regression.newton import factor_inverse
from quorate.statistics.regression.site_sums import count_triangle, differentiate_rows, pack
from quorate.tasks.records import Floats

_MANY_GROUPS = 50  # from which on Student's intervals are within 3 % of normal ones
_GROUPS_PER_TERM = 10  # a group's mean leverage, by which its residuals shrink, is then at most a tenth
_ALONE = 1e-6  # the share of a direction's information below which the other groups have none


def has_few_groups(fit: Fit) -> bool:
    """Return whether the sandwich estimator of a fit needs a correction."""
    return fit.count("people") < max(_MANY_GROUPS, _GROUPS_PER_TERM * len(fit.model.problem.columns))


def is_corrected(fit: Fit) -> bool:
    """Return whether a fit's standard errors are robust, and get a correction for few groups."""
    design = fit.model.problem.design
    if not design.schema.has_groups:
        return False
    if design.settings.small_sample_correction is not None:
        return design.settings.small_sample_correction
    return has_few_groups(fit) and not design.settings.before_0_10


class _UnlistedView(ModelView):
    """Sites with rules don't answer from this view: the jackknife magnifies the people who stand out."""


@dataclass(frozen=True)
class JackknifeSums(SingleQuery, GatedStatistic[ModelRows]):
    """The products of the steps that the estimates would take without each group.

    The argument `root` is R of `factor_inverse`, and the sums are in the basis of its columns. `alone` adds up the
    projections on the directions that one group alone determines, and in which there is no step.
    """

    design: Design
    name = "regression.jackknife"
    description = "the products of the changes of the regression's estimates without each group"

    @property
    def separates_sites(self) -> bool:  # type: ignore[override]
        return self.design.settings.site_effects

    @property
    def argument_shapes(self) -> Shapes:
        return {"coefficients": (self.design.width,), "root": (self.design.width, self.design.width)}

    @property
    def summed_shapes(self) -> Shapes:
        return dict.fromkeys(("steps", "alone"), (count_triangle(self.design.width),))

    @property
    def _view(self) -> ModelView:
        return _UnlistedView(self.design)

    def _summarize(self, data: ModelRows, arguments: Arrays) -> Contribution:
        root = limit_coefficients(arguments["root"])
        steps = np.zeros_like(root)
        alone = np.zeros_like(root)
        for gradient, information in self._differentiate_groups(data):
            leverages, directions = np.linalg.eigh(root.T @ information @ root)
            is_shared = leverages < 1 - _ALONE
            shared = directions[:, is_shared]
            step = shared @ (gradient @ root @ shared / (1 - leverages[is_shared]))
            steps += np.outer(step, step)
            alone += directions[:, ~is_shared] @ directions[:, ~is_shared].T
        return Contribution({"steps": pack(steps), "alone": pack(alone)}, {}, data.people)

    def _differentiate_groups(self, data: ModelRows) -> Iterator[tuple[Floats, Floats]]:
        """Yield what the gradient (d,) and the information (d, d) would lose without each group."""
        if not data.etas:
            return
        person = data.records.person
        eta = data.etas[0]
        whole = differentiate_rows(self.design, data, data.selections[0], eta)
        for group in np.unique(person):
            is_own = person == group
            if self.design.family == "cox":  # the group is also in the others' risk sets
                rest = differentiate_rows(self.design, data, ~is_own, eta[~is_own])
                yield whole.gradient - rest.gradient, whole.information - rest.information
            else:
                own = differentiate_rows(self.design, data, is_own, eta[is_own])
                yield own.gradient, own.information


def add_jackknife(fit: Fit) -> Procedure[Fit]:
    """Return the fit with the `JackknifeSums`, if it needs them and no site has rules."""
    problem = fit.model.problem
    state = fit.model.state
    design = problem.design
    has_rules = design.recoding is not None and design.recoding.has_rules
    if has_rules or not is_corrected(fit) or state.status != "converged":
        return fit
    assert state.accepted is not None
    assert state.derivatives is not None
    own_root, _ = factor_inverse(problem, state.derivatives.information)
    root = np.zeros((design.width, design.width))
    root[problem.columns, : own_root.shape[1]] = own_root
    answers = yield Query(JackknifeSums.name, {"coefficients": problem.expand(state.accepted), "root": root})
    return replace(fit, last={**fit.last, **answers.total, "root": root})
