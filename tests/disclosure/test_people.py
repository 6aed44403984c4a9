"""Counts of people, against Python's sets."""

import numpy as np
import pytest

from quorate.tasks.people import counting, grouping


@pytest.mark.parametrize("seed", range(5))
def test_counts_equal_those_of_sets_without_blank_ids(seed):
    chance = np.random.default_rng(seed)
    people = chance.integers(-2, 12, 40) if seed else np.arange(-1, 39)
    cells = chance.integers(0, 4, 40)
    expected = [len(set(people[cells == each]) - {-1, -2}) for each in range(4)]
    assert counting.count_people(people) == len(set(people) - {-1, -2})
    assert counting.count_people_by_cell(people, cells, 4).tolist() == expected
    assert counting.count_people_in(people, cells[:, None] == np.arange(4)).tolist() == expected


def test_range_counts_a_person_once_and_a_blank_id_never():
    people = np.array([0, 0, -1, 1, 2, 3, 3, 4])
    assert counting.find_range(np.arange(8.0), people, 2) == (3, 6)
    assert counting.find_range(np.arange(8.0), people, 6) == (np.inf, -np.inf)


@pytest.mark.parametrize(("people", "carriers"), [([0, 1, 2], 2), ([0, 0, 2], 1), ([0, -1, 2], 1)])
def test_carriers_are_people_and_blank_rows_may_be_the_heaviest_ones(people, carriers):
    assert counting.count_carriers(np.array(people), np.array([50.0, 46.0, 4.0]), 0.95) == carriers


@pytest.mark.parametrize("is_random", [False, True])
@pytest.mark.parametrize("seed", range(5))
def test_every_coarse_value_belongs_to_five_known_people(seed, is_random):
    chance = np.random.default_rng(seed)
    people = chance.integers(-10, 30, 90).clip(-1)
    coarse = grouping.coarsen_values(chance.normal(size=90), people, 5, chance if is_random else None)
    assert len(set(coarse)) > 4
    assert all(len(set(people[coarse == each]) - {-1}) >= 5 for each in coarse)


@pytest.mark.parametrize(
    ("rules", "recipe", "sizes"), [(5, 1, (5,)), (5, 5, (5,)), (5, 6, (5, 10)), (1, 7, (7,)), (1, 1, ())]
)
def test_recipe_raises_the_group_size_to_a_multiple(rules, recipe, sizes):
    assert grouping.order_group_sizes(rules, recipe) == sizes


@pytest.mark.parametrize(("people", "rows"), [(4, 0), (5, 15), (6, 15)])
def test_left_out_rows_show_from_five_people_on(people, rows):
    assert grouping.round_rows(np.repeat(np.arange(people), 3), (5,)) == rows
