"""Confidence intervals and tests for few seeds.

A percentile bootstrap of 3 to 5 values holds the true mean in 69 to 85 % of cases. Student's t at 97 % holds it in 97 %
if values are normal, and still in 91 % if they are as skewed as an exponential distribution
(`benchmarks/accuracy/comparisons.py` measures this).

Measures such as an accuracy are rounded, so that a few values can be equal by chance. Their deviation is taken for at
least that of rounding.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise
from math import inf, sqrt
from statistics import fmean, stdev

from scipy.special import stdtr, stdtrit

LEVEL = 0.97
"""Confidence level of all intervals; one minus it is the error rate of a family of comparisons."""
_EQUAL = 1e-9


@dataclass(frozen=True)
class Interval:
    """A confidence interval; it is infinite if there is a single value."""

    mean: float
    low: float
    high: float

    @property
    def holds_zero(self) -> bool:
        """Whether zero is a possible value."""
        return self.low <= 0 <= self.high

    def within(self, most: float) -> Interval:
        """Return it without what is impossible for a share, which is at most 1; other measures have no limit."""
        return self if most == inf else Interval(self.mean, max(0.0, self.low), min(self.high, most))


def resolution(values: Iterable[Iterable[float]]) -> float:
    """Return the step in which values of each method are rounded: 1/360 for an accuracy on 360 samples, or about 0."""
    step = 0.0
    for each in values:
        for low, high in pairwise(sorted(each)):
            step = _common_divisor(high - low, step)
    return step


def _common_divisor(one: float, other: float) -> float:
    while other > _EQUAL:
        rest = one % other
        one, other = other, 0.0 if other - rest < _EQUAL else rest
    return one


def interval(values: Sequence[float], step: float = 0.0, level: float = LEVEL) -> Interval:
    """Return the interval of Student's t for the mean of independent values.

    Args:
        step: their `resolution`.
    """
    mean, count = fmean(values), len(values)
    if count < 2:
        return Interval(mean, -inf, inf)
    return _around(mean, max(stdev(values), step / sqrt(12)) / sqrt(count), count - 1, level)


def _around(mean: float, error: float, freedom: float, level: float) -> Interval:
    half = float(stdtrit(freedom, (1 + level) / 2)) * error
    return Interval(mean, mean - half, mean + half)


@dataclass(frozen=True)
class Difference:
    """The mean difference of two methods.

    Args:
        one, other: the names of the methods; it is that of `one` less that of `other`.
        interval: at the level of its test, so it excludes zero if and only if a difference is shown.
        paired: by seeds that both have.
    """

    one: str
    other: str
    interval: Interval
    paired: bool

    @property
    def shown(self) -> bool:
        """Whether the methods differ by more than luck explains."""
        return not self.interval.holds_zero


@dataclass(frozen=True)
class _Estimate:
    mean: float
    error: float
    freedom: float
    paired: bool

    @property
    def p(self) -> float:
        """The probability of such a difference by luck alone."""
        if self.error == 0:
            return 1.0 if self.mean == 0 else 0.0
        return float(2 * stdtr(self.freedom, -abs(self.mean) / self.error))


def _estimate(one: Mapping[int, float], other: Mapping[int, float], step: float) -> _Estimate | None:
    """Return the difference of two means by seed; None if there are too few values.

    Methods with the same seeds share initial parameters and partitions, so each seed gives a difference. Otherwise, it
    is Welch's test: B. L. Welch, "The generalization of 'Student's' problem when several different population variances
    are involved", Biometrika 34, 1947.
    """
    shared = sorted(one.keys() & other.keys())
    if len(shared) == len(one) == len(other) >= 2:
        values = [one[seed] - other[seed] for seed in shared]
        deviation = max(stdev(values), step / sqrt(6)) if any(values) else 0.0
        return _Estimate(fmean(values), deviation / sqrt(len(values)), len(values) - 1, True)
    if min(len(one), len(other)) < 2:
        return None
    parts = [(max(stdev(each.values()) ** 2, step**2 / 12) / len(each), len(each) - 1) for each in (one, other)]
    total = sum(part for part, _ in parts)
    freedom = total**2 / sum(part**2 / count for part, count in parts) if total else 1.0
    return _Estimate(fmean(one.values()) - fmean(other.values()), sqrt(total), freedom, False)


def differences(values: Mapping[str, Mapping[int, float]], level: float = LEVEL) -> list[Difference]:
    """Return the differences of all pairs of methods, the clearest first.

    The probability that any difference is shown where there is none is at most one minus the level. Source: S. Holm, "A
    simple sequentially rejective multiple test procedure", Scandinavian Journal of Statistics 6, 1979.

    Args:
        values: by the method's name and the seed.
    """
    step = resolution(each.values() for each in values.values())
    pairs = [
        (one, other, found)
        for one, other in combinations(values, 2)
        if (found := _estimate(values[one], values[other], step)) is not None
    ]
    pairs.sort(key=lambda pair: pair[2].p)
    result, rest = list[Difference](), len(pairs)
    for one, other, found in pairs:
        own = 1 - (1 - level) / rest
        made = Difference(one, other, _around(found.mean, found.error, found.freedom, own), found.paired)
        result.append(made)
        if made.shown:  # otherwise, none of the others is shown
            rest -= 1
    return result
