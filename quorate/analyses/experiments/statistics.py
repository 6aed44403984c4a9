"""Confidence intervals and tests for few seeds.

A percentile bootstrap of 3 to 5 values covers the true mean in 69 to 85 % of cases. Student's t at 97 % covers it in 97
% if values are normal, and still in 91 % if they are as skewed as an exponential distribution
(`benchmarks/accuracy/comparisons.py` measures this).

Metrics such as accuracy take discrete values, so a few values can be equal by chance. Their standard deviation is
therefore taken to be at least that of the rounding error.

Differences have simultaneous intervals: they hold for all pairs of methods at once, and so also for the pairs with the
method that comes first in the same data. Hsu's comparisons with the best and Tukey's test are narrower, but assume that
all methods vary equally. That is false as soon as one learning rate of a sweep is unstable; the benchmark measures how
often a pooled variance then shows a false difference.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import combinations, pairwise
from math import comb, inf, isclose, sqrt
from statistics import fmean, stdev

import numpy as np
from numpy.typing import NDArray
from scipy.special import stdtrit

LEVEL = 0.97
"""Confidence level of each mean's interval, and of the intervals of all differences together."""
SEED_COUNTS = (3, 4, 5, 6, 8, 10, 15, 20, 30, 50, 100)
"""The numbers of seeds that may be suggested."""
_POWER = 0.8  # the probability that a suggested number of seeds shows a difference of the observed size
_BORROWED = 2  # degrees of freedom that a pair gains from the other methods, at most
_SIMILAR = 9.0  # the ratio of variances up to which two methods count as similarly noisy
_EQUAL = 1e-9


@dataclass(frozen=True)
class Interval:
    """A confidence interval; it is infinite if there is a single value."""

    mean: float
    low: float
    high: float

    @property
    def holds_zero(self) -> bool:
        """Whether the interval contains zero."""
        return self.low <= 0 <= self.high

    def clip_to(self, most: float) -> Interval:
        """Return the interval clipped to [0, `most`], or unchanged if `most` is infinite."""
        return self if most == inf else Interval(self.mean, max(0.0, self.low), min(self.high, most))


def resolution(values: Iterable[Iterable[float]]) -> float:
    """Return the granularity of the methods' values: 1/360 for an accuracy on 360 samples, about 0 if continuous."""
    step = 0.0
    for each in values:
        for low, high in pairwise(sorted(each)):
            step = _common_divisor(high - low, step)
    return step


def _common_divisor(one: float, other: float) -> float:
    """Return the greatest common divisor of two floats, up to a small tolerance."""
    while other > _EQUAL:
        rest = one % other
        one, other = other, 0.0 if other - rest < _EQUAL else rest
    return one


def interval(values: Sequence[float], step: float = 0.0, level: float = LEVEL) -> Interval:
    """Return Student's t confidence interval for the mean of independent values.

    Args:
        step: the granularity of the values; see `resolution`.
    """
    mean, count = fmean(values), len(values)
    if count < 2:
        return Interval(mean, -inf, inf)
    return _t_interval(mean, max(stdev(values), step / sqrt(12)) / sqrt(count), count - 1, level)


def _t_interval(mean: float, error: float, freedom: float, level: float) -> Interval:
    """Return Student's t interval for a mean with the given standard error and degrees of freedom."""
    half = float(stdtrit(freedom, (1 + level) / 2)) * error
    return Interval(mean, mean - half, mean + half)


@dataclass(frozen=True)
class Difference:
    """The mean difference of two methods.

    Args:
        one, other: the names of the methods; the difference is the value of `one` minus that of `other`.
        interval: the simultaneous interval, which excludes zero if and only if a difference is shown.
        paired: whether the methods were compared seed by seed.
        seeds_needed: the number of seeds that would probably show the difference, if means and variances stay as
            observed; None if it is shown already, or none of `SEED_COUNTS` would do.
        unresolved: whether the values are measured too coarsely to show the difference with any number of seeds.
    """

    one: str
    other: str
    interval: Interval
    paired: bool
    seeds_needed: int | None = None
    unresolved: bool = False

    @property
    def shown(self) -> bool:
        """Whether the difference is statistically significant: its interval excludes zero."""
        return not self.interval.holds_zero

    def reverse(self) -> Difference:
        """Return the difference of `other` minus `one`."""
        own = self.interval
        return replace(self, one=self.other, other=self.one, interval=Interval(0 - own.mean, 0 - own.high, 0 - own.low))


def differences(
    values: Mapping[str, Mapping[int, float]], level: float = LEVEL, gaps: Mapping[str, float] | None = None
) -> list[Difference]:
    """Return the differences of all pairs of methods that have at least two seeds, the clearest first.

    Two methods with the same seeds get the paired t interval. More methods get Bonferroni's correction for the number
    of pairs. With three seeds, a pair's own variance is too uncertain for that correction. So it is raised to the
    variance that is pooled over the methods, with seeds as blocks, and gains up to two degrees of freedom. This is
    an approximation; `benchmarks/accuracy/comparisons.py` measures its error rate.

    If the methods have different seeds, each pair gets Welch's interval with Bonferroni's correction.

    Args:
        values: each method's values, by its name and the seed.
        level: the probability that all intervals contain their true differences.
        gaps: the amount by which each method's mean may be overestimated, e.g. a time that is only known at
            evaluations.
    """
    known = {name: each for name, each in values.items() if len(each) > 1}
    if len(known) < 2:
        return []
    step = resolution(each.values() for each in known.values())
    is_paired = len({frozenset(each) for each in known.values()}) == 1
    found = list((_compare_paired if is_paired else _compare_unpaired)(known, step, level))
    if gaps:
        found = [_widen(each, gaps[each.one], gaps[each.other]) for each in found]
    return sorted(found, key=_relative_width)


def _relative_width(difference: Difference) -> float:
    """Return the confidence interval's width divided by the absolute mean; infinity if the mean is 0."""
    own = difference.interval
    return (own.high - own.low) / abs(own.mean) if own.mean else inf


def _compare_paired(values: Mapping[str, Mapping[int, float]], step: float, level: float) -> Iterator[Difference]:
    """Yield the seed-by-seed difference of each pair of methods, with simultaneous paired t intervals."""
    names, seeds = list(values), sorted(next(iter(values.values())))
    table = np.array([[values[name][seed] for seed in seeds] for name in names])  # (methods, seeds)
    variances = np.maximum(table.var(axis=1, ddof=1), step**2 / 12)
    pools = [_pooled_variance(table, variances, each) for each in variances]
    for i, j in combinations(range(len(names)), 2):
        if all(isclose(one, other, rel_tol=1e-12) for one, other in zip(table[i], table[j], strict=True)):
            yield Difference(names[i], names[j], Interval(0.0, 0.0, 0.0), True)
            continue
        pooled, borrowed = pools[i if variances[i] >= variances[j] else j]
        by_seed = table[i] - table[j]
        mean, variance = float(by_seed.mean()), max(float(by_seed.var(ddof=1)), pooled, step**2 / 6)
        half = _critical_value(len(seeds), len(names), borrowed, level) * sqrt(variance / len(seeds))
        enough = (
            count
            for count in SEED_COUNTS
            if count > len(seeds)
            and abs(mean) * sqrt(count / variance)
            > _critical_value(count, len(names), borrowed, level) + _t_quantile(count - 1, _POWER)
        )
        needed = next(enough, None) if 0 < abs(mean) <= half else None
        yield Difference(names[i], names[j], Interval(mean, mean - half, mean + half), True, needed)


def _pooled_variance(table: NDArray[np.float64], variances: NDArray[np.float64], own: float) -> tuple[float, int]:
    """Return the pooled variance of a difference, by a two-way analysis of variance, and the degrees of freedom gained.

    Much noisier methods stay out of the pool, or one unstable method would hide all other differences. A method may
    look quieter than those by chance, so it gains degrees of freedom only if others are similarly quiet.

    Args:
        table: values of shape (methods, seeds). Methods with identical values count once.
        variances: each method's variance over the seeds, of shape (methods,).
        own: the variance of the pair's noisier method.
    """
    is_pooled = variances <= _SIMILAR * own
    similar = len(np.unique(table[is_pooled & (variances >= own / _SIMILAR)], axis=0))
    borrowed = _BORROWED if own == variances.max() else min(_BORROWED, similar // 2)
    distinct = np.unique(table[is_pooled], axis=0)
    residuals = distinct - distinct.mean(axis=0)
    return 2 * float(residuals.var(axis=1, ddof=1).sum()) / max(len(distinct) - 1, 1), borrowed


def _critical_value(seeds: int, methods: int, borrowed: int, level: float) -> float:
    """Return half the width of a difference's interval, in standard errors.

    Args:
        borrowed: the degrees of freedom that the pooled variance adds.
    """
    corrected = _t_quantile(seeds - 1 + borrowed, 1 - (1 - level) / 2 / comb(methods, 2))
    # If one method is much noisier than all others, they tell nothing about its variance.
    alone = _t_quantile(seeds - 1, 1 - (1 - level) / 2 / min(methods - 1, 2))
    return max(corrected, alone)


@cache
def _t_quantile(freedom: float, probability: float) -> float:
    return float(stdtrit(freedom, probability))


def _compare_unpaired(values: Mapping[str, Mapping[int, float]], step: float, level: float) -> Iterator[Difference]:
    """Yield the difference of each pair of methods, with Bonferroni-corrected Welch intervals.

    Source: B. L. Welch, "The generalization of 'Student's' problem when several different population variances are
    involved", Biometrika 34, 1947.
    """
    corrected = 1 - (1 - level) / comb(len(values), 2)
    for one, other in combinations(values, 2):
        pair = [list(values[name].values()) for name in (one, other)]
        parts = [(max(stdev(each) ** 2, step**2 / 12) / len(each), len(each) - 1) for each in pair]
        total = sum(part for part, _ in parts)
        freedom = total**2 / sum(part**2 / count for part, count in parts) if total else 1.0
        yield Difference(
            one, other, _t_interval(fmean(pair[0]) - fmean(pair[1]), sqrt(total), freedom, corrected), False
        )


def _widen(difference: Difference, below: float, above: float) -> Difference:
    """Return the difference with its interval extended to at least [mean - `below`, mean + `above`]."""
    own = difference.interval
    slack = _EQUAL * (below + above)  # clocks are sums of floats, so a difference of exactly one gap is not exact
    coarse = Interval(own.mean, own.mean - below - slack, own.mean + above + slack)
    widened = replace(difference, interval=Interval(own.mean, min(own.low, coarse.low), max(own.high, coarse.high)))
    return replace(widened, seeds_needed=None, unresolved=True) if slack and coarse.holds_zero else widened
