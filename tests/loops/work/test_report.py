"""The forecast and the speed-up, against calculations by hand."""

from __future__ import annotations

import pytest

from quorate.loops.work.report import TimeReport
from tests.loops.work.stand_ins import Worker


class Run(Worker):
    def __init__(self, gain=4, earlier_steps=0, was_timed=True):
        super().__init__(gain)
        self.clock.is_running = True
        for _ in range(earlier_steps):
            self.step()
        self.clock.outlook.was_timed = was_timed
        self.report = TimeReport(self.clock, self.link)

    def train(self, steps, delay=0):
        for _ in range(steps):
            self.report.begin_steps()
            self.step()
            self.link.own_seconds += delay
            self.report.end_steps(1, self.gain - 1)

    def finish(self, workers=4):
        self.report.finish(self.link.own_seconds, workers)
        return self.link.lines.pop()


@pytest.mark.parametrize(
    ("left", "ending"), [(30, ". Estimated epoch time: 90 s, if no iterations are skipped"), (None, "")]
)
def test_the_duration_of_a_step_comes_after_8_steps_and_leaves_out_the_warm_up(left, ending):
    run = Run(was_timed=False)
    run.link.seconds += 100
    for _ in range(20):
        run.train(1)
        run.report.forecast(left, "epoch time")
    assert run.link.lines == [f"step 8: a step takes about 3 s{ending}"]


@pytest.mark.parametrize(
    ("left", "times"),
    [
        (59, "44.2 s (one machine: 118 s)"),
        (60, "45 s (one machine: 2.0 min)"),
        (3597, "45.0 min (one machine: 119.9 min)"),
        (3600, "45.0 min (one machine: 2.0 h)"),
    ],
)
def test_the_first_forecast_comes_after_32_steps(left, times):
    run = Run(earlier_steps=5)
    for steps in (31, 1):
        run.train(steps)
        run.report.forecast(left, "epoch time")  # in left / 4 steps of 3 seconds, not left steps of 2
    assert run.link.lines == [f"step 37: each step now does the work of 4.0 steps. Estimated epoch time: {times}"]


def test_another_forecast_needs_half_as_much_gain_again():
    run = Run()
    run.train(31)
    for gain in (2, 2.9, 3, 4.4, 4.5):
        run.gain = gain
        run.train(1)
        run.report.forecast(None, "")
    assert [each.partition(":")[0] for each in run.link.lines] == ["step 32", "step 34", "step 36"]


def test_one_machine_needs_the_own_time_and_a_median_step_for_each_skipped_one():
    run = Run(earlier_steps=2)
    run.train(1, delay=10)
    run.train(4)
    assert run.finish() == (  # 20 + 15 * 2 seconds
        "finished: 5 steps did the work of 20 in 21 s. One process alone would need about 50 s. That is a speed-up"
        " of 2.38 at most, since the work of a step is an estimate. If the model is worse, set `max_gain=2.0`,"
        " which limits the work of a step"
    )
    run.report.shares_cpu = True
    assert "2.38 at most, since that estimate comes from steps in which the workers shared" in run.finish()
    run.report.steps_wait = True
    assert "2.38 at most, since that estimate includes the waiting" in run.finish()


def test_a_run_that_is_cut_off_claims_no_speed_up():
    run = Run()
    run.train(5)
    run.report.finish(run.link.own_seconds, 4, is_cut_off=True)
    assert run.link.lines == ["stopped early: 5 steps did the work of 20 in 15 s"]


def test_a_resumed_run_says_that_it_counts_from_the_checkpoint():
    run = Run()
    run.clock.was_loaded = True
    run.train(5)
    assert run.finish().startswith("finished: since the checkpoint, 5 steps did the work of 20 ")


def test_no_limit_is_advised_without_a_gain():
    run = Run(gain=1)
    run.train(5)
    assert "max_gain" not in run.finish()


def test_what_a_latecomer_skips_is_no_gain():
    run = Run()
    run.clock.is_behind = True
    run.train(2)
    run.clock.is_behind = False
    run.train(1)
    assert run.finish().startswith(
        "finished: 3 steps did the work of 6 in 9 s; the other workers did the work of 6 more steps without this one."
    )


def test_after_32_steps_only_every_eighth_is_timed():
    timed = []
    for earlier in range(30, 43):
        run = Run(earlier_steps=earlier)
        run.train(1)
        run.report.finish(0.0, workers=2)
        if run.link.lines:
            timed.append(earlier)
    assert timed == [30, 31, 33, 41]


def test_nothing_is_said_without_a_measured_time():
    run = Run()
    run.clock.made = 33
    run.report.forecast(10, "epoch time")
    run.train(1)
    run.link.seconds = 0.0
    run.report.finish(2.0, workers=2)
    assert run.link.lines == []


def test_one_machine_is_advised_below_a_speed_up_of_a_tenth():
    run = Run()
    run.train(11)  # 88 seconds alone
    run.link.seconds = 79
    assert "about as fast" not in run.finish()
    run.link.seconds = 81
    assert "an estimate. One process would be about as fast" in run.finish()


def test_half_the_machines_are_advised_if_they_are_over_four_times_the_gain():
    run = Run(gain=3)
    run.train(2)
    assert "hardly help" not in run.finish(workers=12)
    assert "an estimate. More batches per step hardly help here, so 7 workers" in run.finish(workers=13)


def test_a_short_run_of_many_workers_gets_a_caveat():
    run = Run()
    run.train(499)
    assert "so short a run" in run.finish(workers=9)
    assert "so short a run" not in run.finish(workers=8)
    run.train(1)
    assert "so short a run" not in run.finish(workers=9)
