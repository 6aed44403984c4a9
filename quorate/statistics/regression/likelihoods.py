"""The log-likelihood of a site's rows, with its gradient and the information matrix.

Sources:
    McCullagh and Nelder, "Generalized linear models", 1989, section 2.5. Therneau and Grambsch, "Modeling survival
    data", 2000, sections 3.1 and 3.3 for the partial likelihood with ties, and 4.5 for its score residuals.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from scipy.special import expit, xlogy

from quorate.statistics.inputs.design import Family, Ties
from quorate.statistics.risk_sets import MAX_LOG_RISK, RiskSets
from quorate.tasks.records import Floats

MAX_LOG_MEAN = 35.0
"""The limit of the logarithm of an expected count, so that sums stay finite whatever the coefficients are."""


class Derivatives(NamedTuple):
    """An objective that is maximised, at some coefficients.

    Args:
        objective: The log-likelihood. Linear and Poisson regression have minus half of the deviance, which differs by a
            constant and is free of cancellation.
        gradient: Its gradient (d,).
        information: Minus its Hessian (d, d).
        scores: The part (n, d) of each row in the gradient; None unless it was asked for.
        pearson: Pearson's chi-squared statistic of Poisson regression.
    """

    objective: float
    gradient: Floats
    information: Floats
    scores: Floats | None = None
    pearson: float = 0.0


def differentiate_glm(
    family: Family, x: Floats, y: Floats, eta: Floats, with_scores: bool = False, _least_mean: float = 0.0
) -> Derivatives:
    """Return the derivatives of linear, logistic or Poisson regression.

    Args:
        x: The design matrix (n, d).
        y: The outcome (n,).
        eta: The linear predictor (n,), with the offset.
        _least_mean: The smallest denominator in Pearson's statistic.
    """
    pearson = 0.0
    if family == "linear":
        residual, weight = y - eta, np.ones(len(y))
        objective = -(residual @ residual) / 2
    elif family == "logistic":
        sign = 2 * y - 1
        residual, weight = sign * expit(-sign * eta), expit(eta) * expit(-eta)
        objective = -np.logaddexp(0.0, -sign * eta).sum()
    else:
        eta = np.clip(eta, -MAX_LOG_RISK, MAX_LOG_MEAN)
        weight = np.exp(eta)
        residual = y - weight
        objective = (residual - xlogy(y, y / weight)).sum()
        pearson = float((residual**2 / np.maximum(weight, max(_least_mean, 1e-12))).sum())
    scores = x * residual[:, None] if with_scores else None
    return Derivatives(float(objective), residual @ x, (x.T * weight) @ x, scores, pearson)


def differentiate_cox(
    x: Floats,
    event: Floats,
    time: Floats,
    eta: Floats,
    ties: Ties,
    with_scores: bool = False,
    entry: Floats | None = None,
) -> Derivatives:
    """Return the derivatives of the partial likelihood of one stratum, in O(n d^2).

    Args:
        x: The design matrix (n, d).
        event: 1 for an event, and 0 for censoring (n,).
        time: The time (n,) of either.
        eta: The linear predictor (n,).
        entry: The time (n,) after which each row is at risk; None or NaN: from the start.
    """
    width, events = x.shape[1], np.flatnonzero(event)
    if not len(events):
        return Derivatives(0.0, np.zeros(width), np.zeros((width, width)), np.zeros_like(x) if with_scores else None)
    sets = RiskSets(x, event, time, np.full(len(x), np.nan) if entry is None else entry, eta, ties == "efron")
    gradient = sets.compute_residuals().sum(axis=0)
    scores = sets.compute_scores() if with_scores else None
    return Derivatives(sets.compute_log_likelihood(), gradient, sets.sum_variances(np.ones(len(events))), scores)
