from __future__ import annotations

import pytest

from quorate.programs.schedules import Kind
from quorate.programs.schedules.gpipe import gpipe
from tests.programs.schedules.playing import COSTS, SIZES, in_memory, lists, play


def test_all_forward_passes_come_first():
    forward, backward = Kind.FORWARD, Kind.BACKWARD
    assert gpipe(1, 3, 2) == [(forward, 1, 0), (forward, 1, 1), (backward, 1, 0), (backward, 1, 1)]


@pytest.mark.integration
@pytest.mark.parametrize(("p", "m"), SIZES)
def test_time_and_memory_are_those_of_the_source(p, m):
    actions = lists(gpipe, p, m)
    assert in_memory(actions) == [m] * p
    for f, i, w in COSTS:
        assert play(actions, f, i, w) == pytest.approx((m + p - 1) * (f + i + w), abs=1e-9)
