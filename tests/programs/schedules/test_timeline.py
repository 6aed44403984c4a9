from __future__ import annotations

from functools import partial

import pytest

from quorate.core.errors import RecipeError
from quorate.programs.schedules import Kind
from quorate.programs.schedules._timeline import makespan, step_time_function
from quorate.programs.schedules.gpipe import gpipe
from quorate.programs.schedules.interleaved import interleaved
from quorate.programs.schedules.one_f_one_b import one_f_one_b
from tests.programs.schedules.playing import lists


def test_parts_may_take_different_times():
    """Two ranks, of which the second takes three times as long, and two micro-batches: 1 + 2 * 9 + 2."""
    actions = lists(one_f_one_b, 2, 2)
    assert makespan(actions, lambda each: (1 + 2 * each.part) * (1 + (each.kind == Kind.BACKWARD))) == 21


def test_the_formula_receives_the_settings_of_the_recipe():
    assert step_time_function(partial(interleaved, parts=3))(4, 8, 1.0, 1.0, 1.0) == 3 * (8 + 3 / 3)


def test_a_schedule_without_a_formula_is_timed_by_its_actions():
    def own(rank, ranks, micro_batches, *, turned):
        return gpipe(rank, ranks, micro_batches) if turned else []

    assert step_time_function(partial(own, turned=True))(3, 4, 1.0, 0.5, 0.5) == (4 + 2) * 2


def test_a_deadlock_names_the_rank_and_what_it_can_not_compute():
    turned = [each[::-1] for each in lists(gpipe, 2, 1)]
    with pytest.raises(RecipeError, match="deadlock: rank 0 can never compute `backward` of part 0 for micro-batch 0"):
        makespan(turned, lambda _: 1.0)
