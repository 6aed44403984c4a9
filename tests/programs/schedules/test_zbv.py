from __future__ import annotations

import pytest

from quorate.programs.schedules import parts_by_rank
from quorate.programs.schedules.zbv import zbv
from tests.programs.schedules.playing import SIZES, in_memory, lists, play


def test_parts_form_a_v():
    assert parts_by_rank(zbv, 3) == [(0, 5), (1, 4), (2, 3)]


@pytest.mark.integration
@pytest.mark.parametrize(("p", "m"), SIZES)
def test_is_idle_only_until_the_first_micro_batch_has_come_with_the_memory_of_1f1b(p, m):
    actions = lists(zbv, p, m)
    assert in_memory(actions) == [p] * p
    assert play(actions) == pytest.approx(3 * m + (p - 1) / 2, abs=1e-9)


@pytest.mark.integration
@pytest.mark.parametrize(("p", "m"), SIZES)
def test_further_steps_are_never_idle(p, m):
    assert play(lists(zbv, p, m), steps=3) == pytest.approx(9 * m + (p - 1) / 2, abs=1e-9)


@pytest.mark.parametrize(("p", "m"), [(1, 1), (3, 1), (4, 5), (6, 4)])
def test_step_time_with_few_micro_batches_equals_the_pipeline_latency(p, m):
    actions = lists(zbv, p, m)
    assert max(in_memory(actions)) <= min(p, m)
    assert play(actions) == pytest.approx(2 * m + 2 * p - 1, abs=1e-9)
