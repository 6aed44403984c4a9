"""The log-likelihood of a site's rows, with its gradient and the information matrix.

Sources:
    McCullagh and Nelder, "Generalized linear models", 1989, section 2.5. Therneau and Grambsch, "Modeling survival
    data", 2000, sections 3.1 and 3.3 for the partial likelihood with ties, and 4.5 for its score residuals.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from scipy.special import expit, xlogy

from quorate.statistics.regression.design import Family, Ties
from quorate.tasks.records import Floats

MAX_LOG_MEAN = 35.0
"""The limit of the logarithm of an expected count, so that sums stay finite whatever the coefficients are."""
_MAX_LOG_RISK = 300.0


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


def differentiate_glm(family: Family, x: Floats, y: Floats, eta: Floats, with_scores: bool = False) -> Derivatives:
    """Return the derivatives of linear, logistic or Poisson regression.

    Args:
        x: The design matrix (n, d).
        y: The outcome (n,).
        eta: The linear predictor (n,), with the offset.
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
        eta = np.clip(eta, -_MAX_LOG_RISK, MAX_LOG_MEAN)
        weight = np.exp(eta)
        residual = y - weight
        objective = (residual - xlogy(y, y / weight)).sum()
        pearson = float((residual**2 / np.maximum(weight, 1e-12)).sum())
    scores = x * residual[:, None] if with_scores else None
    return Derivatives(float(objective), residual @ x, (x.T * weight) @ x, scores, pearson)


def differentiate_cox(
    x: Floats, event: Floats, time: Floats, eta: Floats, ties: Ties, with_scores: bool = False
) -> Derivatives:
    """Return the derivatives of the partial likelihood of one stratum, in O(n d^2).

    Args:
        x: The design matrix (n, d).
        event: 1 for an event, and 0 for censoring (n,).
        time: The time (n,) of either.
        eta: The linear predictor (n,).
    """
    width, events = x.shape[1], np.flatnonzero(event)
    if not len(events):
        return Derivatives(0.0, np.zeros(width), np.zeros((width, width)), np.zeros_like(x) if with_scores else None)
    # The partial likelihood ignores shifts, and differences of large sums would lose digits.
    x, eta = x - x.mean(axis=0), np.clip(eta - np.median(eta), -_MAX_LOG_RISK, _MAX_LOG_RISK)
    risk = np.exp(eta)
    times, slot = np.unique(time, return_inverse=True)
    events = events[np.argsort(slot[events], kind="stable")]
    at = slot[events]

    def sum_by_time(values: Floats, slots: np.ndarray) -> Floats:
        """Sum the rows of `values` by their index in `slots`, giving one row for each distinct time."""
        total = np.zeros((len(times), values.shape[1]))
        np.add.at(total, slots, values)
        return total

    tied = np.bincount(at, minlength=len(times))
    # Efron's method removes this share of the tied events from the risk set of each of them.
    removed = ((np.arange(len(at)) - np.searchsorted(at, at)) / tied[at] * (ties == "efron"))[:, None]
    weighted = risk[:, None] * np.column_stack([np.ones(len(x)), x])
    at_risk = np.cumsum(sum_by_time(weighted, slot)[::-1], axis=0)[::-1][at]
    at_risk -= removed * sum_by_time(weighted[events], at)[at]
    total, means = at_risk[:, :1], at_risk[:, 1:] / at_risk[:, :1]

    def integrate(values: Floats) -> Floats:
        """Sum values (events, k) over the hazard to which each row was exposed."""
        exposed = np.cumsum(sum_by_time(values / total, at), axis=0)[slot]
        exposed[events] -= sum_by_time(removed * values / total, at)[at]
        return risk[:, None] * exposed

    expected = integrate(np.ones_like(total))[:, 0]
    scores = None
    if with_scores:
        scores = (event - expected)[:, None] * x + integrate(means)
        scores[events] -= sum_by_time(means, at)[at] / tied[at, None]
    objective = float((eta[events] - np.log(total[:, 0])).sum())
    return Derivatives(objective, (x[events] - means).sum(axis=0), (x.T * expected) @ x - means.T @ means, scores)
