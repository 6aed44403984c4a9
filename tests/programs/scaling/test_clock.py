from __future__ import annotations

from quorate.programs.scaling.clock import WorkClock, round_gain


def test_a_gain_is_counted_in_sixteenths_and_is_at_least_one():
    assert [round_gain(each) for each in (0.5, 1.03, 1.04, 2.5)] == [1, 1, 17 / 16, 2.5]


def test_credit_is_spent_by_skipping_and_expires_beyond_a_limit():
    clock = WorkClock()
    clock.gain = 2.75
    for _ in range(2):
        clock.count_step()
    assert (clock.time, clock.credit, clock.mean_gain) == (2, 3.5, 2.75)
    clock.skip(1, most_credit=5)
    assert (clock.time, clock.credit) == (3, 2.5)
    clock.skip(0, most_credit=1)
    assert (clock.time, clock.credit) == (3, 1)
