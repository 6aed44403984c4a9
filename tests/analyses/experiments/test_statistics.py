"""Intervals hold the mean, and differences are shown where there are some."""

from __future__ import annotations

from math import inf

import numpy as np
import pytest
from scipy import stats

from quorate.analyses.experiments.statistics import LEVEL, SEED_COUNTS, differences, interval, resolution


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [3, 5])
@pytest.mark.parametrize(("draw", "mean"), [("normal", 0.0), ("exponential", 1.0)])
def test_intervals_from_few_seeds_cover_the_mean_of_skewed_results(draw, mean, seeds):
    values = getattr(np.random.default_rng(0), draw)(size=(2000, seeds))
    found = [interval(row.tolist()) for row in values]
    assert 0.9 <= np.mean([each.low <= mean <= each.high for each in found]) <= 0.98


def test_an_interval_is_that_of_scipy():
    values = [0.1, 0.4, 0.2, 0.7]
    expected = stats.ttest_1samp(values, 0.0).confidence_interval(LEVEL)
    found = interval(values)
    assert (found.low, found.high) == pytest.approx((expected.low, expected.high))


def test_single_seed_gives_an_infinite_interval_and_no_differences():
    assert interval([0.5]).high == inf
    assert differences({"one": {0: 0.5}, "other": {0: 0.9}}) == []


def drawn(rand, effects, seeds):
    return {str(i): dict(enumerate((effect + rand.normal(size=seeds)).tolist())) for i, effect in enumerate(effects)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("deviations", "seeds"),
    [([1, 1], 3), ([1] * 8, 3), ([1] * 7 + [10], 3), ([1, 1, 10, 10], 3), ([1, 3, 9, 27], 5)],
)
def test_pairwise_intervals_have_nominal_simultaneous_coverage(deviations, seeds):
    """Where methods are equal, an interval that misses is a false difference. Each seed moves all methods alike."""
    rand, times, missed = np.random.default_rng(0), 500, 0
    for _ in range(times):
        means = rand.choice([0.0, 5.0], len(deviations))
        table = rand.normal(means, deviations, (seeds, len(means))) + rand.normal(size=(seeds, 1))
        found = differences({str(i): dict(enumerate(each.tolist())) for i, each in enumerate(table.T)})
        missed += any(
            not each.interval.low <= means[int(each.one)] - means[int(each.other)] <= each.interval.high
            for each in found
        )
    assert missed <= stats.binom.ppf(0.99, times, 1 - LEVEL)


def test_the_interval_of_many_methods_is_bonferronis_with_the_variance_of_a_two_way_anova():
    table = np.random.default_rng(1).normal(size=(6, 5))
    table /= table.std(axis=1, keepdims=True)  # no method is much noisier than another
    residuals = table - table.mean(axis=0) - table.mean(axis=1, keepdims=True) + table.mean()
    pooled = 2 * (residuals**2).sum() / (5 * 4)
    for each in differences({str(i): dict(enumerate(row.tolist())) for i, row in enumerate(table)}):
        by_seed = table[int(each.one)] - table[int(each.other)]
        error = np.sqrt(max(pooled, by_seed.var(ddof=1)) / 5)
        expected = stats.t.interval(1 - (1 - LEVEL) / 15, 4 + 2, by_seed.mean(), error)
        assert (each.interval.low, each.interval.high) == pytest.approx(expected)


@pytest.mark.parametrize("effect", [0.4, 0.8, 1.5, 3.0])
def test_the_suggested_number_of_seeds_has_a_power_of_four_fifths_by_the_noncentral_t_distribution(effect):
    noise = np.array([-1.0, np.e / 10, 0.9])
    by_seed = effect + (noise - noise.mean()) / noise.std(ddof=1)
    (found,) = differences({"one": dict(enumerate(by_seed.tolist())), "other": dict.fromkeys(range(3), 0.0)})
    powers = {n: stats.nct.sf(stats.t.ppf((1 + LEVEL) / 2, n - 1), n - 1, effect * n**0.5) for n in SEED_COUNTS[1:]}
    assert found.seeds_needed == min(n for n, power in powers.items() if power >= 0.8)


def test_a_known_effect_is_found_and_others_are_not():
    rand = np.random.default_rng(0)
    found = differences(drawn(rand, [0.0, 0.0, 10.0], 5))
    assert [{each.one, each.other} for each in found if each.shown] == [{"0", "2"}, {"1", "2"}] or [
        {each.one, each.other} for each in found if each.shown
    ] == [{"1", "2"}, {"0", "2"}]


def test_methods_are_compared_seed_by_seed_only_if_both_have_all():
    one = {0: 0.1, 1: 0.5, 2: 0.9}
    above = {seed: value + 0.01 + 0.001 * seed for seed, value in one.items()}
    (paired,) = differences({"one": one, "above": above})
    assert paired.shown
    assert paired.paired
    (apart,) = differences({"one": one, "above": {seed + 5: value for seed, value in above.items()}})
    assert not apart.shown
    expected = stats.ttest_ind([*one.values()], [*above.values()], equal_var=False).confidence_interval(LEVEL)
    assert (apart.interval.low, apart.interval.high) == pytest.approx((expected.low, expected.high))


def test_constant_difference_of_one_rounding_step_is_not_significant():
    one, step = {0: 0.95, 1: 0.96, 2: 0.97}, 0.01
    above = {seed: value + step for seed, value in one.items()}
    assert resolution([one.values(), above.values()]) == pytest.approx(step)
    assert not differences({"one": one, "above": above})[0].shown


def test_deterministic_costs_differ_significantly_unless_equal():
    assert differences({"one": dict.fromkeys(range(3), 5.0), "other": dict.fromkeys(range(3), 4.0)})[0].shown
    assert not differences({"one": dict.fromkeys(range(3), 5.0), "other": dict.fromkeys(range(3), 5.0)})[0].shown
