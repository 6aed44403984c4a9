from __future__ import annotations

import pytest
import torch

from quorate.loops.federation.worker.clock_schedule import ClockSchedule
from quorate.loops.script.clock import Clock
from quorate.programs.rounds.messages import Schedule
from tests.loops.federation.worker.stand_ins import make_state

OWN, OTHER = 2, 3


class Worker:
    """It joins after step 10, with a rate of 0.5."""

    def __init__(self, **clock):
        self.clock = Clock()
        vars(self.clock).update(clock)
        optimizer = torch.optim.SGD([torch.zeros(1)], 0.5)
        self.group = optimizer.param_groups[0]
        self.warnings = []
        self.lines = []
        self.schedule = ClockSchedule(self.clock, [optimizer], OWN, 10, self.warnings.append, self.lines.append)

    def choose_rates(self, steps, rates=(0.25,), source=OTHER, period=1):
        state = make_state({"period": period}, schedule=Schedule(rates=rates, sources=(source,)))
        return [self.schedule.begin_step(10 + each, state) for each in range(steps)]


def test_a_latecomer_has_the_runs_rates_and_time_until_it_has_caught_up():
    worker = Worker(time=7, made=3, due=40.75, is_behind=True)
    assert worker.choose_rates(2) == [(0.25,)] * 2
    assert worker.schedule.describe() == Schedule(step=12, made=3, origin=10, rates=(0.25,), clock=40)
    worker.clock.is_behind = False
    assert worker.choose_rates(3) == [None] * 3
    assert worker.schedule.describe() == Schedule(step=13, made=3, origin=10, rates=(0.5,), clock=7)


def test_a_clock_at_zero_is_still_described_as_a_clock():
    assert Worker().schedule.describe().clock == 1


def test_missing_rates_and_those_of_other_groups_are_not_followed():
    worker = Worker(is_behind=True)
    assert worker.choose_rates(1, rates=(0.25, 0.125)) == [None]
    assert worker.schedule.begin_step(11, make_state()) is None


@pytest.mark.parametrize(("period", "patience"), [(1, 16), (5, 20)])  # 16 steps, or two cycles of two fragments
def test_a_constant_rate_gives_way_to_the_runs_and_says_so_later(period, patience):
    worker = Worker()
    assert worker.choose_rates(31, period=period) == [None] * patience + [(0.25,)] * (31 - patience)
    assert not worker.lines
    worker.choose_rates(1, period=period)
    assert "rate 0.25, though its script sees 0.5" in worker.lines[0]


def test_a_new_rate_is_seen_a_step_later_and_restarts_the_count():
    worker = Worker()
    worker.choose_rates(20)
    worker.group["lr"] = 0.125
    assert worker.choose_rates(19) == [(0.25,), *[None] * 17, (0.25,)]


def test_the_source_and_a_worker_near_the_runs_rate_keep_their_own():
    assert not any(Worker().choose_rates(20, source=OWN))
    assert not any(Worker().choose_rates(20, rates=(0.48,)))


def test_each_skipped_step_adds_its_gain_to_the_credit():
    for step, skipped in [(9, 0), (10, 0), (11, 0), (14, 3)]:
        worker = Worker(credit=0.25, due=99.0, is_behind=True)
        worker.schedule.follow(step, make_state(), 2.5)
        assert (worker.clock.credit, worker.clock.due, worker.clock.is_behind) == (0.25 + 2.5 * skipped, 0, False)
        assert len(worker.warnings) == (step < 10)


@pytest.mark.parametrize(
    ("time", "common", "expected"),
    [
        # The run was at 40 two steps ago, so it is at 45 now, and at 47.5 after the next step.
        (24, {}, (45, 9, True)),
        (25, {}, (45, 9, False)),  # just 8 steps behind
        (44, {}, (45, 3.5, False)),
        (50, {}, (45, 0, False)),
        (39, {"step": 13}, (40, 3.5, False)),
        (39, {"sources": (OWN,)}, (45, 8.5, False)),  # a replacement of the source
        (40, {"sources": (OWN,)}, (0, 9, False)),
        (40, {"clock": 0}, (0, 9, False)),
    ],
)
def test_the_runs_time_is_extrapolated_and_limits_the_credit(time, common, expected):
    worker = Worker(time=time, credit=9.0)
    schedule = Schedule(**{"step": 9, "clock": 40, "sources": (OTHER,)} | common)
    worker.schedule.follow(11, make_state(schedule=schedule), 2.5)
    assert (worker.clock.due, worker.clock.credit, worker.clock.is_behind) == expected
