from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.programs.schedules import Kind
from quorate.programs.schedules.common.timeline import makespan
from quorate.programs.schedules.gpipe import gpipe
from quorate.programs.schedules.one_f_one_b import one_f_one_b
from tests.programs.schedules.playing import lists


def test_parts_may_take_different_times():
    """Two ranks, of which the second takes three times as long, and two micro-batches: 1 + 2 * 9 + 2."""
    actions = lists(one_f_one_b, 2, 2)
    assert makespan(actions, lambda each: (1 + 2 * each.part) * (1 + (each.kind == Kind.BACKWARD))) == 21


def test_a_deadlock_names_the_rank_and_what_it_can_not_compute():
    turned = [each[::-1] for each in lists(gpipe, 2, 1)]
    with pytest.raises(RecipeError, match="deadlock: rank 0 can never compute `backward` of part 0 for micro-batch 0"):
        makespan(turned, lambda _: 1.0)
