"""Confidence intervals from sums over people.

A measure is a smooth function of sums over rows. Its variance is that of its linearization (influence function), summed
within each person first, so the same code serves one site's rows and the secure sum of all sites.

Sources: Woodruff, "A simple method for approximating the variance of a complicated estimate", JASA 1971; Wilson,
"Probable inference, the law of succession, and statistical inference", JASA 1927; Korn and Graubard, "Confidence
intervals for proportions with small expected number of positive counts estimated from survey data", 1998.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
from scipy import special

from quorate.statistics.results import Estimate
from quorate.tasks.records import Floats, Integers

type Scale = Literal["identity", "log", "logit"]

LEVEL = 0.975
Z = float(special.ndtri(LEVEL))
_STEP = 1e-30  # of the complex-step derivative, which has no cancellation


def sum_by_person(values: Floats, person: Integers) -> Floats:
    """Add up the values (n,) of each person's rows."""
    return np.bincount(person, values).astype(np.float64)


def make_interval(value: float, std_error: float, people: float, scale: Scale = "identity") -> Estimate | None:
    """Return a Wald interval with Student's quantile on a scale on which the estimate is about normal.

    Returns:
        None if the value is undefined, and an estimate without bounds if only its standard error is.
    """
    if not math.isfinite(value):
        return None
    is_inside = scale == "identity" or (value > 0 and (scale == "log" or value < 1))
    if not (is_inside and math.isfinite(std_error) and people > 1):
        return Estimate(value=value)
    margin = float(special.stdtrit(people - 1, LEVEL)) * std_error
    if scale == "identity":
        return Estimate(value=value, lower=value - margin, upper=value + margin)
    if scale == "log":
        factor = math.exp(min(margin / value, 100.0))
        return Estimate(value=value, lower=value / factor, upper=value * factor)
    center, margin = special.logit(value), margin / (value * (1 - value))
    return Estimate(value=value, lower=special.expit(center - margin), upper=special.expit(center + margin))


def make_wilson_interval(share: float, trials: float) -> Estimate:
    """Return Wilson's score interval of a proportion."""
    center = (share + Z**2 / (2 * trials)) / (1 + Z**2 / trials)
    margin = Z * math.sqrt(share * (1 - share) / trials + Z**2 / (4 * trials**2)) / (1 + Z**2 / trials)
    return Estimate(
        value=share, lower=min(share, max(0.0, center - margin)), upper=max(share, min(1.0, center + margin))
    )


def transform(estimate: Estimate | None, factor: float, offset: float = 0.0) -> Estimate | None:
    """Return an estimate and its interval under the map `factor * value + offset`."""
    if estimate is None:
        return None
    if estimate.lower is None or estimate.upper is None:
        return Estimate(value=factor * estimate.value + offset)
    lower, upper = sorted(factor * each + offset for each in (estimate.lower, estimate.upper))
    return Estimate(value=factor * estimate.value + offset, lower=lower, upper=upper)


class Moments(NamedTuple):
    """Sums of k features of rows, with the sums of their products by person. Those of several sites add up.

    Args:
        gram: The matrix (k + 1, k + 1) of the sums over people of `t t^T`, where t is 1, followed by the sums of the
            features over a person's rows. The first feature is 1 for the rows that count, and 0 for others.
    """

    gram: Floats

    @classmethod
    def from_rows(cls, features: Sequence[Any], person: Integers) -> Moments:
        """Sum up k features, each with a value (n,) for each row."""
        sums = [sum_by_person(np.asarray(each, dtype=np.float64), person) for each in features]
        by_person = np.stack([np.ones_like(sums[0]), *sums])
        return cls(by_person @ by_person.T)

    @property
    def totals(self) -> Floats:
        """The sums (k,) of the features."""
        return self.gram[0, 1:]

    @property
    def effective_people(self) -> float:
        """Kish's effective number of people, which is lower than their number if some have more rows than others."""
        return float(self.gram[0, 1] ** 2 / self.gram[1, 1]) if self.gram[1, 1] > 0 else 0.0

    def combine(self, *features: Sequence[int]) -> Moments:
        """Return the moments of new features, each of which is the sum of the features with these indices."""
        weights = np.zeros((len(features) + 1, len(self.gram)))
        weights[0, 0] = 1
        for row, indices in enumerate(features, 1):
            weights[row, np.add(indices, 1)] = 1
        return Moments(weights @ self.gram @ weights.T)

    def linearize(self, measure: Callable[..., Any]) -> tuple[float, float]:
        """Return the value of a function of the totals and its standard error (delta method); NaN where undefined.

        Args:
            measure: An analytic function of the k totals that does not change if all are multiplied by one number.
        """
        people = self.effective_people
        with np.errstate(all="ignore"):
            value = float(measure(*self.totals))
            gradient = measure(*(self.totals[:, None] + 1j * _STEP * np.eye(len(self.totals)))).imag / _STEP
            variance = float(gradient @ self.gram[1:, 1:] @ gradient)
        if people <= 1 or not math.isfinite(variance):
            return value, math.nan
        return value, math.sqrt(max(variance, 0.0) * people / (people - 1))

    def estimate(self, measure: Callable[..., Any], scale: Scale = "identity") -> Estimate | None:
        """Return a function of the totals with its confidence interval; see `linearize`."""
        return make_interval(*self.linearize(measure), self.effective_people, scale)

    def estimate_share(self, trials: Sequence[int], successes: Sequence[int]) -> Estimate | None:
        """Return a proportion with Wilson's interval, for the effective number of rows if people have several.

        Args:
            trials: The indices of the features whose sum is the denominator.
            successes: The same for the numerator.
        """
        moments = self.combine(trials, successes)
        (rows, hits), people = np.rint(moments.totals), moments.effective_people
        if not (0 <= hits <= rows and rows > 0 and people > 0):
            return None
        share, std_error = float(hits / rows), moments.linearize(lambda rows, hits: hits / rows)[1]
        if not 0 < share < 1 or math.isnan(std_error):
            return make_wilson_interval(share, people)
        effective = share * (1 - share) / max(std_error**2, 1e-300) * rows / (rows - 1)
        effective *= (special.stdtrit(rows - 1, LEVEL) / special.stdtrit(people - 1, LEVEL)) ** 2
        return make_wilson_interval(share, float(np.clip(effective, 1, rows)))
