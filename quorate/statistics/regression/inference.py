"""Estimates in the columns' own units, with standard errors, intervals and p-values.

Sources:
    Cameron and Miller, "A practitioner's guide to cluster-robust inference", Journal of Human Resources 50(2), 2015.
    Lin and Wei, "The robust inference for the Cox proportional hazards model", JASA 84(408), 1989.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.special import ndtr, ndtri, stdtr, stdtrit

from quorate.statistics.regression.few_groups import is_corrected
from quorate.statistics.regression.fit import Fit
from quorate.statistics.regression.newton import invert_information
from quorate.statistics.regression.problem import Problem
from quorate.statistics.regression.site_sums import unpack
from quorate.tasks.records import Floats

_INVOLVED = 1e-8  # the share of a coefficient's variance in flat directions from which on it has no estimate
_EXACT = 1e-26  # the share of the outcome's sum of squares below which residuals are rounding errors


@dataclass(frozen=True)
class Inference:
    """The estimates of the model of all rows, for the k terms in `Problem.columns`.

    Args:
        estimates: The coefficients (k,) in the columns' own units.
        std_errors: Their standard errors (k,); None if the rows don't determine them, and 0 for a term that one
            group alone determines.
        is_infinite: Whether the likelihood has no maximum at a finite value of each coefficient (k,).
        residual_df: The residual degrees of freedom.
        t_df: The degrees of freedom of Student's intervals; None for normal ones.
        dispersion: Pearson's chi-squared per degree of freedom, in Poisson regression.
    """

    estimates: Floats
    std_errors: Floats | None
    is_infinite: NDArray[np.bool_]
    residual_df: float
    t_df: float | None
    log_likelihood: float
    dispersion: float | None
    _covariance: Floats | None = None
    """The covariance (k, k) of the coefficients of the standardised terms."""

    def wald_test(self, place: int) -> dict[str, Any]:
        """Return the estimate of a term with its 95 % Wald interval and two-sided p-value, as far as they are known."""
        estimate = float(self.estimates[place])
        if self.std_errors is None or not self.std_errors[place] > 0:
            return {"estimate": estimate}
        error = float(self.std_errors[place])
        ratio = -abs(estimate) / error
        half = error * float(ndtri(0.975) if self.t_df is None else stdtrit(self.t_df, 0.975))
        p_value = 2 * float(ndtr(ratio) if self.t_df is None else stdtr(self.t_df, ratio))
        interval = {"lower": estimate - half, "upper": estimate + half}
        return {"estimate": estimate, "std_error": error, **interval, "p_value": p_value}


def infer(fit: Fit) -> Inference:
    """Compute a fit's estimates in the columns' own units, with their standard errors."""
    problem, state = fit.model.problem, fit.model.state
    design, found, rows = problem.design, state.derivatives, problem.rows
    assert found is not None
    covariance, flat = invert_information(problem, found.information)
    used = np.trace(covariance @ found.information) if design.settings.ridge else len(problem.columns) - flat.shape[1]
    residual_df, dispersion, is_known = rows - float(used), None, True

    objective, variance = found.objective, 1.0
    if design.family == "linear":
        squares = max(-2 * (objective + state.gain * (state.status == "converged")), 0.0)
        is_known = residual_df > 1e-6 and squares > _EXACT * problem.products[-1, -1]
        variance = squares / residual_df if is_known else 0.0
        objective = -rows / 2 * (math.log(2 * math.pi * max(squares, 1e-300) / rows) + 1)
        objective -= rows * math.log(design.target_scale)
    elif design.family == "poisson":
        objective += float(fit.moments["saturated"][0])
        dispersion = float(fit.last["pearson"][0]) / residual_df if residual_df >= 1 else None

    t_df = residual_df if design.family == "linear" else None
    if not design.schema.has_groups:
        covariance *= variance
    elif is_known and residual_df > 1e-6 and (robust := _estimate_robustly(fit, covariance, residual_df)):
        covariance, t_df = robust
    else:
        is_known = False

    units = _convert_units(problem)
    estimates = units @ fit.model.coefficients[problem.columns] + design.target_center * (problem.columns == 0)
    std_errors = np.sqrt(np.maximum(((units @ covariance) * units).sum(axis=1), 0.0)) if is_known else None
    if std_errors is not None and "alone" in fit.last:
        root = units @ fit.last["root"][problem.columns]
        of_one_group = ((root @ unpack(fit.last["alone"], design.width)) * root).sum(axis=1)
        std_errors[of_one_group > _INVOLVED * (root**2).sum(axis=1)] = 0.0
    is_infinite = ((units @ flat) ** 2).sum(axis=1) > _INVOLVED * ((units @ problem.whitening.T) ** 2).sum(axis=1)
    is_infinite |= state.status == "separated"
    return Inference(
        estimates, std_errors, is_infinite, residual_df, t_df, objective, dispersion, covariance if is_known else None
    )


def _estimate_robustly(fit: Fit, inverse: Floats, residual_df: float) -> tuple[Floats, float | None] | None:
    """Return the cluster-robust covariance (k, k) and `Inference.t_df`; None if there are too few groups.

    Args:
        inverse: The inverse (k, k) of the information.
    """
    problem = fit.model.problem
    design = problem.design
    groups = fit.count("people")
    if groups < 2:
        return None
    if "steps" in fit.last:
        root = fit.last["root"][problem.columns]
        return (groups - 1) / groups * root @ unpack(fit.last["steps"], design.width) @ root.T, groups - 1
    scores = unpack(fit.last["scores"], design.width)[np.ix_(problem.columns, problem.columns)]
    sandwich = inverse @ scores @ inverse
    if is_corrected(
        fit
    ):  # without the jackknife, each term is taken to cost a whole group, which errs on the safe side
        df = groups - (problem.rows - residual_df)
        return (groups / df * sandwich, df) if df >= 1 else None
    if design.family == "cox":
        return sandwich, None
    return groups / (groups - 1) * (problem.rows - 1) / residual_df * sandwich, None


def _convert_units(problem: Problem) -> Floats:
    """Return the matrix (k, k) that turns the coefficients of standardised terms into those of the columns."""
    terms = [problem.design.terms[column] for column in problem.columns]
    units: Floats = np.diag([1 / term.scale for term in terms])
    if problem.design.family != "cox":
        units[0] -= [term.center / term.scale for term in terms]
    return units * problem.design.target_scale


def _format_lower_bound(value: float) -> str:
    """Return a number with two decimals, rounded down so that it stays a lower bound."""
    return f"{np.floor(100 * value) / 100:.2f}"
