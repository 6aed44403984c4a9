"""The calibration slope of probabilities: the logistic regression of the outcome on their logits.

Source: Cox, "Two further applications of a model for binary regression", Biometrika 1958.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from scipy import special

from quorate.statistics.evaluation.intervals import make_interval, sum_by_person
from quorate.statistics.results import Estimate
from quorate.tasks.records import Floats, Integers

_MAX_ITERATIONS = 50


class Line(NamedTuple):
    """The logit of the outcome as `intercept + slope * (logit - center) / scale`."""

    intercept: float = 0.0
    slope: float = 1.0
    center: float = 0.0
    scale: float = 1.0

    def advance(self, step: Floats) -> Line:
        """Add a step (2,) to intercept and slope."""
        return self._replace(intercept=self.intercept + float(step[0]), slope=self.slope + float(step[1]))


def sum_derivatives(line: Line, target: Floats, logits: Floats, person: Integers) -> Floats:
    """Return the score (row 0), the information (rows 1 and 2), and the products of people's scores (rows 3 and 4)."""
    with np.errstate(all="ignore"):
        design = np.stack([np.ones_like(logits), (logits - line.center) / line.scale])
        fitted = special.expit(line.intercept + line.slope * design[1])
        scores = np.stack([sum_by_person(each * (target - fitted), person) for each in design])
        sums = np.vstack([scores.sum(axis=1), (design * fitted * (1 - fitted)) @ design.T, scores @ scores.T])
    return sums if np.isfinite(sums).all() else np.zeros((5, 2))


def solve_step(derivatives: Floats) -> Floats | None:
    """Return Newton's step (2,) for the result of `sum_derivatives`; None if the information is singular."""
    information = derivatives[1:3]
    if not np.linalg.det(information) > 1e-12 * np.trace(information) ** 2:
        return None
    return np.linalg.solve(information, derivatives[0]).astype(np.float64)


def fit_line(logits: Floats, counts: Floats) -> Line | None:
    """Fit the regression to the numbers (2, n) of non-events and events at each logit (n,); None if separated."""
    negative, positive = logits[counts[0] > 0], logits[counts[1] > 0]
    if not (len(negative) and len(positive)) or negative.max() <= positive.min() or positive.max() <= negative.min():
        return None
    rows = counts.sum(axis=0)
    center = float(np.average(logits, weights=rows))
    scale = math.sqrt(np.average((logits - center) ** 2, weights=rows))
    design = np.stack([np.ones_like(logits), (logits - center) / scale])

    def compute_loss(coefficients: Floats) -> float:
        """Return the negative log-likelihood of an intercept and slope."""
        linear = coefficients @ design
        return float(rows @ np.logaddexp(0, linear) - counts[1] @ linear)

    coefficients = np.array([special.logit(counts[1].sum() / rows.sum()), 0.0])
    for _ in range(_MAX_ITERATIONS):
        fitted = special.expit(coefficients @ design)
        information = (design * rows * fitted * (1 - fitted)) @ design.T
        step = solve_step(np.vstack([design @ (counts[1] - rows * fitted), information]))
        if step is None:
            return None
        if np.abs(step).max() < 1e-6:
            return Line(float(coefficients[0]), float(coefficients[1]), center, scale).advance(step)
        loss = compute_loss(coefficients)
        while np.abs(step).max() > 0.1 and compute_loss(coefficients + step) > loss:
            step = step / 2
        coefficients = coefficients + step
    return None


def estimate_slope(line: Line, derivatives: Floats, people: float) -> Estimate | None:
    """Return the slope after a last Newton step, with the sandwich interval; None if the line is far from the fit."""
    step = solve_step(derivatives)
    if step is None or np.abs(step).max() > 0.05 * max(1, abs(line.slope)) or people <= 2:
        return None
    inverse = np.linalg.inv(derivatives[1:3])
    variance = max(float(inverse[1] @ derivatives[3:] @ inverse[1]), 0.0) * people / (people - 2)
    return make_interval(line.advance(step).slope / line.scale, math.sqrt(variance) / line.scale, people - 1)
