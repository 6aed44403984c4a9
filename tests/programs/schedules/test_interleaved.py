from __future__ import annotations

from functools import partial

import pytest

from quorate.core.errors import RecipeError
from quorate.programs.schedules import parts_by_rank
from quorate.programs.schedules.interleaved import interleaved
from tests.programs.schedules.playing import COSTS, SIZES, in_memory, lists, play


@pytest.mark.slow
@pytest.mark.parametrize("v", [2, 3])
@pytest.mark.parametrize(("p", "m"), SIZES)
def test_the_idle_time_is_divided_by_the_number_of_parts(p, m, v):
    actions = lists(partial(interleaved, parts=v), p, m)
    most = [((v - 1) * p + 2 * (p - 1 - rank) + 1) / v for rank in range(p)]
    assert in_memory(actions) == pytest.approx(most)
    for f, i, w in COSTS:
        assert play(actions, f, i, w) == pytest.approx((m + (p - 1) / v) * (f + i + w), abs=1e-9)


def test_parts_are_at_equal_distances():
    assert parts_by_rank(interleaved, 3) == [(0, 3), (1, 4), (2, 5)]
    assert parts_by_rank(partial(interleaved, parts=3), 2) == [(0, 2, 4), (1, 3, 5)]


@pytest.mark.parametrize(
    ("micro_batches", "count", "message"),
    [
        (
            10,
            2,
            "schedule `interleaved` on 4 ranks needs a multiple of 4 micro-batches, got 10\n"
            'hint: micro_batches = 8 in [program], or name = "one_f_one_b" in [schedule]',
        ),
        (
            1,
            2,
            "schedule `interleaved` on 4 ranks needs a multiple of 4 micro-batches, got 1\n"
            'hint: micro_batches = 4 in [program], or name = "one_f_one_b" in [schedule]',
        ),
        (
            8,
            1,
            "schedule `interleaved` needs at least 2 parts of the model on each rank, got parts = 1\n"
            'hint: parts = 2, or name = "one_f_one_b" in [schedule]',
        ),
    ],
)
def test_refuses_rounds_that_are_not_full_and_single_parts(micro_batches, count, message):
    with pytest.raises(RecipeError) as caught:
        interleaved(0, 4, micro_batches, parts=count)
    assert str(caught.value) == message
