"""The rows that are at risk at each event of one stratum, from which all statistics of Cox regression follow.

Source: Therneau and Grambsch, "Modeling survival data", 2000, sections 3.1, 3.3, 3.7 and 4.5.
"""

from __future__ import annotations

import numpy as np

from quorate.tasks.records import Floats, Integers

MAX_LOG_RISK = 300.0


class RiskSets:
    """Sums over the risk set of each of m > 0 events, in the order of time. A row is at risk after its entry.

    Args:
        x: The design matrix (n, d).
        event: 1 for an event, and 0 for censoring (n,).
        entry: The entry times (n,), before `time`; NaN for rows that are at risk from the start.
        eta: The linear predictor (n,).

    Attributes:
        events: The rows (m,) of the events.
        tied: The number (m,) of events at the same time.
        total: The sum (m,) of exp(eta - shift) over the risk set.
        means: The mean (m, d) of x - center with these weights.
    """

    def __init__(self, x: Floats, event: Floats, time: Floats, entry: Floats, eta: Floats, is_efron: bool) -> None:
        # The partial likelihood ignores shifts, and differences of large sums would lose digits.
        self.center = x.mean(axis=0)
        self.shift = float(np.median(eta))
        self._x = x - self.center
        self._eta = np.clip(eta - self.shift, -MAX_LOG_RISK, MAX_LOG_RISK)
        self._risk = np.exp(self._eta)
        self._times, self._slot = np.unique(time, return_inverse=True)
        self._late = np.flatnonzero(entry >= self._times[0])
        self._last_absent = np.searchsorted(self._times, entry[self._late], side="right") - 1
        events = np.flatnonzero(event)
        self.events = events[np.argsort(self._slot[events], kind="stable")]
        at = self._at = self._slot[self.events]
        self.tied = np.bincount(at)[at]
        # Efron's method removes this share of the tied events from the risk set of each of them.
        self._removed = ((np.arange(len(at)) - np.searchsorted(at, at)) / self.tied * is_efron)[:, None]

        weighted = self._risk[:, None] * np.column_stack([np.ones(len(x)), self._x])
        changes = self._sum_by_time(weighted, self._slot) - self._sum_by_time(weighted[self._late], self._last_absent)
        at_risk = np.cumsum(changes[::-1], axis=0)[::-1][at]
        of_tied = self._sum_by_time(weighted[self.events], at)[at]
        at_risk = np.where(at_risk[:, :1] < of_tied[:, :1], of_tied, at_risk)  # by rounding errors
        at_risk -= self._removed * of_tied
        self.total: Floats = at_risk[:, 0]
        self.means: Floats = at_risk[:, 1:] / at_risk[:, :1]

    def compute_log_likelihood(self) -> float:
        """Return the logarithm of the partial likelihood."""
        return float((self._eta[self.events] - np.log(self.total)).sum())

    def compute_residuals(self) -> Floats:
        """Return each event's part (m, d) in the gradient."""
        return np.asarray(self._x[self.events] - self.means)

    def sum_variances(self, weights: Floats) -> Floats:
        """Return the sum (d, d) of the risk sets' covariances with weights (m,); with ones, the information."""
        expected = self._integrate(weights[:, None])[:, 0]
        return np.asarray((self._x.T * expected) @ self._x - (self.means.T * weights) @ self.means)

    def compute_scores(self) -> Floats:
        """Return each row's part (n, d) in the gradient."""
        scores: Floats = self._integrate(self.means) - self._integrate(np.ones((len(self.events), 1))) * self._x
        tied_means = self._sum_by_time(self.means, self._at)[self._at] / self.tied[:, None]
        scores[self.events] += self._x[self.events] - tied_means
        return scores

    def _sum_by_time(self, values: Floats, slots: Integers) -> Floats:
        """Sum the rows of `values` by their index in `slots`, giving one row for each distinct time."""
        total = np.zeros((len(self._times), values.shape[1]))
        np.add.at(total, slots, values)
        return total

    def _integrate(self, values: Floats) -> Floats:
        """Sum values (m, k) over the hazard to which each row was exposed."""
        steps = values / self.total[:, None]
        cumulative = np.cumsum(self._sum_by_time(steps, self._at), axis=0)
        exposed = cumulative[self._slot]
        exposed[self._late] -= cumulative[self._last_absent]
        exposed[self.events] -= self._sum_by_time(self._removed * steps, self._at)[self._at]
        return np.asarray(self._risk[:, None] * exposed)
