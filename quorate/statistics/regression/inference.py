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
from scipy.special import chdtrc, ndtr, ndtri, stdtr, stdtrit

from quorate.statistics.inputs.design import Design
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
        std_errors: Their standard errors (k,); None if the rows don't determine them.
        is_infinite: Whether the likelihood has no maximum at a finite value of each coefficient (k,).
        residual_df: The residual degrees of freedom.
        uses_t: Whether intervals are Student's, and not normal ones.
        dispersion: Pearson's chi-squared per degree of freedom, in Poisson regression.
    """

    estimates: Floats
    std_errors: Floats | None
    is_infinite: NDArray[np.bool_]
    residual_df: float
    uses_t: bool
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
        half = error * float(stdtrit(self.residual_df, 0.975) if self.uses_t else ndtri(0.975))
        p_value = 2 * float(stdtr(self.residual_df, ratio) if self.uses_t else ndtr(ratio))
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

    if design.schema.has_groups:
        groups, scores = fit.count("people"), unpack(fit.last["scores"], design.width)
        is_known = is_known and groups > 1 and residual_df > 1e-6
        covariance = covariance @ scores[np.ix_(problem.columns, problem.columns)] @ covariance
        if is_known and design.family != "cox":
            covariance *= groups / (groups - 1) * (rows - 1) / residual_df
    else:
        covariance *= variance

    units = _convert_units(problem)
    estimates = units @ fit.model.coefficients[problem.columns] + design.target_center * (problem.columns == 0)
    std_errors = np.sqrt(np.maximum(((units @ covariance) * units).sum(axis=1), 0.0)) if is_known else None
    is_infinite = ((units @ flat) ** 2).sum(axis=1) > _INVOLVED * ((units @ problem.whitening.T) ** 2).sum(axis=1)
    is_infinite |= state.status == "separated"
    uses_t = design.family == "linear" and not design.schema.has_groups
    return Inference(
        estimates, std_errors, is_infinite, residual_df, uses_t, objective, dispersion, covariance if is_known else None
    )


def _is_overdispersed(design: Design, inference: Inference) -> bool:
    """Return whether counts vary clearly more than a Poisson model assumes."""
    dispersion = inference.dispersion
    if dispersion is None or design.schema.event is not None:  # with an event, it reflects the short times alone
        return False
    return dispersion > 1.1 and bool(chdtrc(inference.residual_df, dispersion * inference.residual_df) < 0.01)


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
