"""Intervals hold the mean, and differences are shown where there are some."""

from __future__ import annotations

from math import inf

import numpy as np
import pytest
from scipy import stats

from quorate.studies.experiments.statistics import LEVEL, differences, interval, resolution


@pytest.mark.parametrize("seeds", [3, 5])
@pytest.mark.parametrize(("draw", "mean"), [("normal", 0.0), ("exponential", 1.0)])
def test_intervals_of_few_seeds_hold_the_mean_also_of_skewed_results(draw, mean, seeds):
    values = getattr(np.random.default_rng(0), draw)(size=(2000, seeds))
    found = [interval(row.tolist()) for row in values]
    assert 0.9 <= np.mean([each.low <= mean <= each.high for each in found]) <= 0.98


def test_an_interval_is_that_of_scipy():
    values = [0.1, 0.4, 0.2, 0.7]
    expected = stats.ttest_1samp(values, 0.0).confidence_interval(LEVEL)
    found = interval(values)
    assert (found.low, found.high) == pytest.approx((expected.low, expected.high))


def test_one_seed_says_nothing_of_luck():
    assert interval([0.5]).high == inf
    assert differences({"one": {0: 0.5}, "other": {0: 0.9}}) == []


def drawn(rand, effects, seeds):
    return {str(i): dict(enumerate((effect + rand.normal(size=seeds)).tolist())) for i, effect in enumerate(effects)}


def test_of_twenty_families_of_equal_methods_at_most_one_shows_a_difference():
    rand = np.random.default_rng(0)
    families = [differences(drawn(rand, [0.0] * 4, 5)) for _ in range(300)]
    assert np.mean([any(each.shown for each in family) for family in families]) <= 0.05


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


def test_equal_differences_of_rounded_values_are_no_certainty():
    one, step = {0: 0.95, 1: 0.96, 2: 0.97}, 0.01
    above = {seed: value + step for seed, value in one.items()}
    assert resolution([one.values(), above.values()]) == pytest.approx(step)
    assert not differences({"one": one, "above": above})[0].shown


def test_costs_that_no_seed_changes_differ_for_certain():
    assert differences({"one": dict.fromkeys(range(3), 5.0), "other": dict.fromkeys(range(3), 4.0)})[0].shown
    assert not differences({"one": dict.fromkeys(range(3), 5.0), "other": dict.fromkeys(range(3), 5.0)})[0].shown
