from __future__ import annotations

import pytest

from quorate.programs.scaling.lateness import find_efforts, find_lag, find_trust


def test_trust_falls_with_the_square_of_the_lag():
    assert [find_trust(0.25, lag) for lag in (0, 4, 12)] == pytest.approx([1, 1 / 2, 1 / 10])


def test_the_lag_is_the_number_of_missed_steps_or_the_delay_of_the_link():
    assert [find_lag(1), find_lag(0.25), find_lag(0.25, delay=2), find_lag(0.25, delay=9)] == [0, 3, 3, 9]


@pytest.mark.parametrize(("slow", "lag"), [(1, 1), (2, 1), (8, 2)])
def test_a_lag_weighs_more_if_late_workers_make_most_of_the_steps(slow, lag):
    late = range(1, 1 + slow)
    assert find_efforts({0: 1.0} | dict.fromkeys(late, 0.5), {}) == {0: (1, 0)} | dict.fromkeys(late, (0.5, lag))
