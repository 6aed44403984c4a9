from __future__ import annotations

from quorate.loops.federation.server.speedometer import Speedometer


def make_meter(first, rounds):
    """Begin at a step at the time 100; `rounds` has the step at each later time."""
    meter = Speedometer()
    meter.set_workers(2)
    meter.begin(first, 100)
    for now, step in rounds.items():
        meter.add_round(step, now)
    return meter


def test_a_new_run_has_a_speed_after_one_second():
    assert make_meter(0, {100.75: 6}).measure(105) is None
    assert make_meter(0, {100.5: 6, 101: 7}).measure(101) == 7


def test_rounds_that_have_piled_up_do_not_count():
    assert make_meter(0, {100.25: 90, 102.25: 96}).measure(103) == 3
    assert make_meter(40, {110: 50, 110.25: 90, 110.5: 91, 112.25: 96}).measure(113) == 3


def test_the_window_is_the_shortest_that_spans_ten_seconds():
    assert make_meter(0, {101: 50, 102: 70, 103: 90, 112: 100}).measure(112) == 30 / 10
    assert make_meter(0, {101: 58, 102: 70, 111.5: 100}).measure(112) == 42 / 10.5


def test_a_run_halts_when_a_round_is_overdue_for_half_a_minute_and_for_two_intervals():
    quick = make_meter(0, {102: 64})
    assert [quick.measure(now) for now in (106, 136, 137)] == [32, 64 / (2 + 30), 0]
    slow = make_meter(0, {150: 300})
    assert [slow.measure(now) for now in (250, 350, 351)] == [6, 300 / (50 + 100), 0]


def test_nothing_is_measured_from_a_time_without_workers():
    meter = Speedometer()
    meter.begin(0, 100)
    meter.add_round(4, 102)
    meter.set_workers(1)
    assert meter.measure(103) is None
    meter.add_round(8, 104)
    assert meter.measure(104) is None
