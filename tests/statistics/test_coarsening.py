"""The groups into which a site with rules puts its people's values."""

from types import SimpleNamespace

import numpy as np
import pytest

from quorate._disclosure.answers.support import find_least_rows
from quorate._disclosure.people.grouping import coarsen_by_class, coarsen_values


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


@pytest.mark.parametrize("is_selected", [True, False])
@pytest.mark.parametrize("outcome", [0, 1])
def test_no_long_group_shows_the_person_with_many_rows(is_selected, outcome):
    everybody = np.repeat(np.arange(81), [6, *[1, 2] * 40])
    people = everybody if is_selected else everybody[6:]
    site = SimpleNamespace(read_unfiltered=lambda: SimpleNamespace(person=everybody))
    least_rows = find_least_rows(site, people, 5)
    assert least_rows == 6 + 2 + 2 + 2 + 1
    classes = np.where(people == 0, outcome, people % 4 // 2).astype(float)
    coarse = coarsen_by_class(classes, people.astype(float), people, 5, least_rows)
    lengths = np.unique(np.column_stack(coarse), axis=0, return_counts=True)[1]
    assert not (lengths[:-1] % least_rows).any()
