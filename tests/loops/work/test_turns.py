"""The turns of all processes together are one machine's step."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from quorate.loops.script.clock import Place
from quorate.loops.work.turns import (
    count_parts,
    divide_rows,
    find_exact_part,
    pick_rows,
    plan_turns,
    plan_without_repeats,
)


@pytest.mark.parametrize("plan", [plan_turns, plan_without_repeats])
def test_each_micro_batch_counts_once_in_the_mean_of_the_processes(plan):
    for seed in range(40):
        draws = random.Random(seed)
        size = draws.randint(1, 9)
        first = draws.randrange(50)
        step = range(first, first + draws.randint(1, 20))
        count = count_parts(len(step), size, are_equal=seed % 2)
        weights = Counter()
        positions = set()
        for number in range(size):
            part = find_exact_part(Place(number, size, 0), count)
            turns = plan(step, part)
            positions.add(tuple(each.position for each in turns))
            for each in turns:
                weights[each.source] += each.role.is_real * part.factor / size
        assert weights == pytest.approx(dict.fromkeys(step, 1))
        (common,) = positions
        assert common == tuple(step if plan is plan_turns else step[-len(common) :])


def test_a_process_repeats_its_nearest_batch_and_computes_it_at_its_own_index():
    turns = plan_turns(range(8, 15), find_exact_part(Place(1, 3, 0), 3))
    assert [each.source for each in turns] == [9, 9, 9, 12, 12, 12, 12]
    assert [each.position for each in turns if each.role.is_real] == [9, 12]
    assert [each.position for each in turns if each.role.begins_span] == [8, 11]


@pytest.mark.parametrize("rows", [1, 3, 10])
def test_each_row_counts_once_in_the_mean_of_the_processes_means(rows):
    weights = Counter()
    for number in range(4):
        pick, factor = pick_rows(5, rows, Place(number, 4, 0))
        for row in pick.rows:
            weights[row] += factor / len(pick.rows) / 4
    assert weights == pytest.approx(dict.fromkeys(range(rows), 1 / rows))


def test_rows_are_divided_in_proportion_to_the_shares():
    assert divide_rows(10, [1, 3, 1]) == [range(2), range(2, 8), range(8, 10)]
