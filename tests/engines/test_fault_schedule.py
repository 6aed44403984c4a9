from __future__ import annotations

import itertools
from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.engines.fault_schedule import FaultSchedule, Slowdown
from tests.engines.speed_changes import changes, quarters, slow_work


def schedule(*events, size=4, **settings):
    return FaultSchedule(Cluster(event=events, **settings), size)


def event(kind, at, *ranks, **more):
    return {"kind": kind, "at": at, "ranks": ranks} | more


@given(changes=changes, start=st.floats(0, 12), seconds=st.floats(0, 8))
def test_a_computation_takes_until_the_integral_of_the_speed_is_its_work(changes, start, seconds):
    spans = Slowdown(changes).spans(start, seconds)
    end = spans[-1][1]
    assert slow_work(changes, start, end) == pytest.approx(seconds, abs=1e-9)
    assert spans[0][0] >= start
    assert all(first <= last for first, last in spans)
    assert all(a[1] < b[0] for a, b in itertools.pairwise(spans))
    worked = sum(slow_work(changes, first, last) for first, last in spans)
    assert worked == pytest.approx(seconds, abs=1e-9)


@given(changes=changes, start=st.floats(0, 12))
def test_no_computation_starts_in_a_pause(changes, start):
    ((first, last),) = Slowdown(changes).spans(start, 0.0)
    assert first == last >= start
    assert not any(since <= first < until for since, until, factor in changes if factor == inf)


def test_without_a_slowdown_the_end_is_start_plus_duration_bitwise():
    assert Slowdown([(5.0, 6.0, 2.0)]).spans(0.1, 0.2) == [(0.1, 0.1 + 0.2)]
    assert schedule(event("pause", 1.0, 2, lasts=1.0)).slowdown(1) is None


def test_crashed_machines_are_absent_until_they_rejoin():
    given_schedule = schedule(event("crash", 1.0, 0, 2), event("join", 3.0, 0), event("join", 2.0, 3), detection=0.5)
    assert [given_schedule.present(time) for time in (0.0, 1.0, 2.0, 3.0)] == [[0, 1, 2], [1], [1, 3], [0, 1, 3]]
    assert list(given_schedule.sizes()) == [(0.0, 3), (1.0, 1), (2.0, 2), (3.0, 3)]
    detected = {each.rank: each.detected for each in given_schedule.absences}
    assert detected == {0: 1.5, 2: 1.5, 3: -inf}


@pytest.mark.parametrize(
    ("ranks", "others", "left"),
    [
        ((3,), None, [0, 1, 2, 4, 5]),
        ((0, 1, 2, 4), None, [0, 1, 2, 4]),
        ((0, 4, 5), None, [0, 4, 5]),
        ((1, 2, 3), None, [0, 4, 5]),
        ((1,), (2,), [0, 1, 3, 4, 5]),
        ((1,), (2, 3), [0, 2, 3, 4, 5]),
    ],
)
def test_the_smaller_side_of_a_long_partition_is_absent_until_it_heals(ranks, others, left):
    cut = event("cut", 2.0, *ranks, lasts=1.5) | ({} if others is None else {"others": others})
    given_schedule = schedule(cut, size=6)
    assert given_schedule.present(2.9) == [0, 1, 2, 3, 4, 5]
    assert given_schedule.present(3.0) == left
    assert given_schedule.present(3.5) == [0, 1, 2, 3, 4, 5]


def test_crashed_machines_count_on_no_side_of_a_partition():
    assert schedule(event("crash", 1.0, 0, 1), event("cut", 2.0, 0, 1, 2), size=5).present(9.0) == [3, 4]
    assert schedule(event("crash", 1.0, 0), event("cut", 2.0, 0, 1), size=3).present(9.0) == [1]


def test_a_partition_that_heals_in_time_changes_no_members():
    assert not schedule(event("cut", 2.0, 1, lasts=1.0)).changes_members
    assert schedule(event("cut", 2.0, 1, lasts=1.1)).changes_members
    assert schedule(event("cut", 2.0, 1)).present(1e9) == [0, 2, 3]


def test_schedule_is_described_in_one_truncated_line():
    events = [
        event("pause", 2.0, 1, lasts=0.5),
        event("slow", 1.0, 0, 3, lasts=3.0, factor=2.5),
        event("crash", 6.0, 2),
        event("join", 7.0, 2),
        event("cut", 0.5, 0, 1, others=(3,), lasts=0.1),
        event("cut", 9.0, 1),
        event("crash", 10.0, 2, 3),
    ]
    assert schedule(*events).describe() == (
        "ranks 0, 1 are cut off from 3 at 0.5 s for 0.1 s; ranks 0, 3 slow down 2.5 times at 1 s for 3 s; rank 1 pauses"
        " at 2 s for 0.5 s; rank 2 crashes at 6 s; rank 2 joins at 7 s; rank 1 is cut off at 9 s; and 1 more"
    )
    assert schedule(*events).describe(9).endswith("; ranks 2, 3 crash at 10 s")


ONE_OF_TWO = "leave out one of the two events"


@pytest.mark.parametrize(
    ("events", "problem", "hint"),
    [
        (
            [event("crash", 1.0, 1, 4)],
            "ranks 1, 4 crash at 1 s, but of 4 workers the last is rank 3",
            "ranks = [3], or --simulate 5",
        ),
        (
            [event("cut", 1.0, 1, others=(7,))],
            "rank 1 is cut off from 7 at 1 s, but of 4 workers the last is rank 3",
            "ranks = [3], or --simulate 8",
        ),
        (
            [event("cut", 1.0, 0, 1, 2, 3)],
            "ranks 0, 1, 2, 3 are cut off at 1 s, but there are no other ranks",
            "leave out a rank",
        ),
        (
            [event("slow", 1.0, 2, lasts=2.0, factor=2.0), event("slow", 2.5, 2, lasts=2.0, factor=3.0)],
            "rank 2 slows down 3 times at 2.5 s for 2 s, but that overlaps with an event of the same kind for rank 2,"
            " since 1 s",
            ONE_OF_TWO,
        ),
        (
            [event("crash", 1.0, 2), event("crash", 2.0, 1, 2)],
            "ranks 1, 2 crash at 2 s, but rank 2 has crashed already, at 1 s",
            ONE_OF_TWO,
        ),
        (
            [event("join", 1.0, 2), event("join", 3.0, 2)],
            "rank 2 joins at 3 s, but rank 2 has joined already, at 1 s",
            ONE_OF_TWO,
        ),
        (
            [event("crash", 1.0, 2), event("join", 1.0, 2)],
            "rank 2 joins at 1 s, and rank 2 crashes at 1 s",
            ONE_OF_TWO,
        ),
        (
            [event("crash", 1.0, 2), event("pause", 1.5, 2, lasts=0.5), event("join", 2.0, 2)],
            "rank 2 pauses at 1.5 s for 0.5 s, but rank 2 is absent then",
            "move or leave out the event",
        ),
        (
            [event("crash", 1.0, 0, 1), event("crash", 2.0, 2, 3), event("join", 2.5, 0)],
            "the schedule leaves no worker at 2 s",
            "leave out a crash, or move a join",
        ),
        (
            [event("join", 1.0, 0, 1, 2, 3)],
            "the schedule leaves no worker at 0 s",
            "leave out a crash, or move a join",
        ),
    ],
)
def test_contradictory_events_are_refused(events, problem, hint):
    with pytest.raises(RecipeError) as error:
        schedule(*events)
    assert (error.value.problem, error.value.hint) == (problem, hint)


@given(st.lists(st.tuples(st.integers(0, 3), quarters, quarters), max_size=8))
def test_sizes_are_the_numbers_of_present_machines(drawn):
    events, free = [], dict.fromkeys(range(4), 0.0)
    for rank, pause, length in drawn:  # each machine crashes and joins in turn
        start = free[rank] + pause + 0.25
        events += [event("crash", start, rank), event("join", start + length + 0.25, rank)]
        free[rank] = start + length + 0.25
    made = schedule(*events, size=5)
    assert all(count == len(made.present(time)) for time, count in made.sizes())
