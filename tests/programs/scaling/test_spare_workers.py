from __future__ import annotations

import pytest

from quorate.programs.scaling.lateness import Effort
from quorate.programs.scaling.rule import State, decide
from quorate.programs.scaling.spare_workers import list_spare_workers
from tests.programs.scaling.rounds import FOREVER, with_clock


def find_spare(efforts, correlation, **others):
    conditions = with_clock(efforts=tuple(efforts), steps=FOREVER, **others)
    return list_spare_workers(decide(State(correlation=correlation), conditions), conditions)


@pytest.mark.parametrize(
    ("speeds", "correlation", "spare"),
    [
        ([0.1, 1, 0.03, 1, 0.05], 0, [2, 4]),  # the gain is the worth, of which 95 % must remain
        ([1] * 20 + [0.5, 0.4], 0, [21]),
        ([1, 1, 1], 1, [1, 2]),
        ([1, 1, 1, 1], 0.4, [3]),  # at a risk of 0.6, four workers gain 1.58, three 1.52, and two 1.39
    ],
)
def test_the_weakest_workers_are_spare_if_they_add_under_five_percent_and_have_the_same_data(
    speeds, correlation, spare
):
    assert find_spare(map(Effort, speeds), correlation) == spare
    assert find_spare(map(Effort, speeds), correlation, skew=0.5) == []


def test_late_workers_are_spare_unless_changes_are_noise():
    efforts = [Effort(), Effort(0.5, lag=4)] * 2
    assert [find_spare(efforts, each) for each in (0, 0.8 / 1.5)] == [[], [1, 3]]


def test_workers_beyond_the_users_limit_are_spare():
    assert find_spare([Effort()] * 4, 0, largest=2) == [2, 3]
