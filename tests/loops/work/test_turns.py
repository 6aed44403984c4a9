"""The turns of all processes together are one machine's step."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from quorate.loops.script.clock import Place
from quorate.loops.work.turns import divide_rows, plan_exact_rows, plan_exact_share, plan_own_batches


@pytest.mark.parametrize("seed", range(40))
def test_each_micro_batch_counts_once_in_the_mean_of_the_processes(seed):
    draws = random.Random(seed)
    size = draws.randint(1, 9)
    first = draws.randrange(50)
    step = range(first, first + draws.randint(1, 20))
    required = set(draws.sample(step, draws.randint(0, min(2, len(step)))))
    weights = Counter()
    lengths = set()
    for number in range(size):
        turns = plan_exact_share(step, Place(number, size, 0), required)
        positions = [each.position for each in turns]
        assert positions == sorted(set(positions))
        assert {*required, step[-1]} <= set(positions) <= set(step)
        assert len({each.pick for each in turns}) == len(turns)
        lengths.add(len(turns))
        for each in turns:
            weights[each.pick.position] += each.scale / size
    assert +weights == dict.fromkeys(step, 1)
    assert len(lengths) == 1


def test_own_batches_stand_for_the_whole_step():
    turns = plan_own_batches(range(8, 16), 2, {9, 11})
    assert [each.position for each in turns] == [9, 11, 15]
    assert sum(each.scale for each in turns) == pytest.approx(8)


@pytest.mark.parametrize("rows", [1, 3, 10])
def test_each_row_counts_once_in_the_mean_of_the_processes_means(rows):
    weights = Counter()
    for number in range(4):
        turn = plan_exact_rows(5, rows, Place(number, 4, 0))
        for row in turn.pick.rows:
            weights[row] += turn.scale / len(turn.pick.rows) / 4
    assert weights == pytest.approx(dict.fromkeys(range(rows), 1 / rows))


def test_rows_are_divided_in_proportion_to_the_shares():
    assert divide_rows(10, [1, 3, 1]) == [range(2), range(2, 8), range(8, 10)]
