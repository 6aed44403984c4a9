"""The groups into which a site with rules puts its people's values."""

import numpy as np
import pytest

from quorate.tasks.people.grouping import _cut_groups, coarsen_by_class, coarsen_values


@pytest.mark.parametrize("seed", range(12))
def test_each_class_and_value_is_shared_by_five_people(seed):
    chance = np.random.default_rng(seed)
    people = np.repeat(np.arange(5 + 4 * seed), chance.integers(1, 2 + seed % 3 * 4, 5 + 4 * seed))
    values = chance.standard_cauchy(len(people)).round(seed % 4)
    classes, coarse = coarsen_by_class((chance.random(len(people)) < 0.2).astype(float), values, people, 5)
    for each, value in zip(classes, coarse, strict=True):
        assert len(set(people[(classes == each) & (coarse == value)])) >= 5


def test_no_coarse_value_is_a_persons_or_follows_an_outlier():
    values = np.sort(np.random.default_rng(0).normal(size=50))
    coarse = coarsen_values(values, np.arange(50), 5)
    assert not np.isin(coarse, values).any()
    values[-1] = 1e9
    np.testing.assert_array_equal(coarsen_values(values, np.arange(50), 5), coarse)


def test_sites_with_one_event_and_with_none_look_alike():
    values = np.repeat([0.1, 0.7], 20)
    without = coarsen_by_class(np.zeros(40), values, np.arange(40), 5)
    with_one = coarsen_by_class(np.eye(40)[-1], values, np.arange(40), 5)
    np.testing.assert_array_equal(without, with_one)


def test_a_group_ends_once_it_has_enough_people_but_never_between_equal_values():
    values = np.array([1.0, 2, 3, 3, 4, 5, 6, 7, 8, 9])
    assert _cut_groups(np.arange(10), 3, values).tolist() == [0, 4, 7, 10]
    assert _cut_groups(np.arange(9), 3, values[:9]).tolist() == [0, 4, 9]
