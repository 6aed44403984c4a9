from __future__ import annotations

from dataclasses import replace
from math import inf
from types import SimpleNamespace

import pytest
import torch

from quorate.engines.processes.coroutines import drive
from quorate.programs.auto_choice import choice
from quorate.programs.auto_choice.choice import Chooser
from quorate.programs.auto_choice.drift import SKETCH_BYTES, Drift, Limits
from quorate.programs.auto_choice.policy import Choice
from quorate.programs.auto_choice.timings import Forecaster, Timings
from quorate.programs.auto_choice.ways import DIFFERENT_DATA, NO_REASON, OWN_WEIGHTS, SCATTERED, Way
from quorate.programs.common.load_balancing import LOAD
from quorate.programs.local_steps.gpu_costs import GpuSeconds
from quorate.programs.scaling.lateness import Effort
from quorate.training.division import Division
from quorate.training.step_response import StepResponse
from tests.programs.auto_choice.stand_ins import ENTRIES, STREAM, Answers, Recipe, Script, make_policy

TIMED, UNTIMED = Timings((10.0,) * 3, 3.0), Timings((0.0,) * 3, 0.0)
FREE = Limits(period=16, cycle=inf)
SKEWED = Limits(period_reason=DIFFERENT_DATA, period_evidence=0.5)


@pytest.fixture(autouse=True)
def trials(monkeypatch):
    monkeypatch.setattr(Forecaster, "time_exchanges", Answers(None))
    return Forecaster.time_exchanges.calls


def prepare_start(monkeypatch, exchanging, computing, **attributes):
    """Return a policy, given the seconds of a dense exchange and of the fastest worker's gradient."""
    chooser = make_policy(Chooser, Script(**attributes))
    monkeypatch.setattr(choice, "measure_links", Answers(replace(UNTIMED, rate=4 * ENTRIES / exchanging)))
    chooser.node.time_next_gradient = Answers(computing)
    chooser.node.worker.of_last = lambda own: 9 * own
    return chooser


def begin(*arguments, has_stepped=True, **attributes):
    chooser = prepare_start(*arguments, **attributes)
    chooser.node.has_stepped = has_stepped
    return drive(chooser.check(Choice(Way(), Limits())))


def test_a_loop_begins_to_stream_if_an_exchange_exceeds_a_quarter_second_and_half_a_step(monkeypatch):
    assert begin(monkeypatch, 0.25, 0.1).way == begin(monkeypatch, 1.0, 2.0).way == Way(until=103)
    stream = Way(period=16, interval=16, codec="int2", collective=SCATTERED, overlap=1, adaptive_rate=True, until=103)
    assert begin(monkeypatch, 0.5, 0.99) == Choice(stream, FREE, replace(UNTIMED, rate=8 * ENTRIES))


@pytest.mark.parametrize("undoes_merges", [False, True])
def test_the_time_of_a_first_step_does_not_decide_the_start(monkeypatch, undoes_merges):
    even, slow = (begin(monkeypatch, 9.0, each, has_stepped=False, undoes_merges=undoes_merges) for each in (1, 100))
    assert slow == even
    assert slow.way.codec == ("int4" if undoes_merges else "int2")


@pytest.mark.parametrize(("seconds", "streams", "bits"), [(0.01, True, 0), (1.9, False, 2), (2.0, False, 0)])
def test_the_later_micro_batches_of_a_first_step_decide_the_start(monkeypatch, seconds, streams, bits):
    division = Division(seconds_without_warm_up=seconds, may_cut=True)
    way = begin(monkeypatch, 1.0, 100.0, has_stepped=False, division=division).way
    assert (way.streams, way.bits, way.until) == (streams, bits, 103)


@pytest.mark.parametrize(("second", "bits"), [(0.001, 2), (1.0, 2), (100.0, 0)])
def test_a_script_that_has_divided_its_batch_is_exact_until_the_second_step_is_timed(monkeypatch, second, bits):
    chooser = prepare_start(monkeypatch, 9.0, 100.0, division=Division(is_given=True))
    chooser.node.time_next_gradient = Answers(100.0, second)
    first = drive(chooser.check(Choice(Way(), Limits())))
    assert first.way == Way(until=101)
    chooser.node.done = 101
    chooser.node.has_stepped = True
    assert drive(chooser.check(first)).way == Way(until=103, bits=bits)


@pytest.mark.parametrize(("seconds", "limits"), [(1.9, FREE), (2.0, Limits())])
def test_a_link_that_carries_the_timed_steps_gets_cautious_limits_after_a_local_start(seconds, limits):
    chooser = make_policy(Chooser, Script())
    chooser.node.worker.time = seconds
    assert check(chooser, Choice(STREAM, FREE, replace(UNTIMED, rate=4 * ENTRIES))) == (limits, True)


def test_without_a_stream_only_an_optimizer_with_its_own_weights_begins_with_quantised_gradients(monkeypatch):
    monkeypatch.setattr("quorate.programs.auto_choice.timings.can_stream", lambda _: False)
    assert begin(monkeypatch, 9.0, 0.1).way == Way(until=103)
    way = begin(monkeypatch, 9.0, 0.1, undoes_merges=True).way
    assert (way.period, way.codec, way.until, way.reason) == (1, "int4", 103, OWN_WEIGHTS)


def check(chooser, before, picks=STREAM):
    """Return the limits within which a check chooses, and whether it insists on a measurement."""

    async def choose(before, drift, taken, limits, must_measure=False):
        found.extend([limits, must_measure])
        return Choice(picks, limits)

    found = []
    chooser._choose = choose
    drive(chooser.check(replace(before, way=replace(before.way, until=100))))
    return tuple(found)


def test_a_loop_may_stream_at_once_with_a_clock_or_behind_a_larger_stream():
    for training, limits in (
        (Script(), Limits()),
        (Recipe(), Limits()),
        (Script(has_clock=True), FREE),
        (Script(torch.optim.SGD, has_clock=True), FREE),
        (Script(response=StepResponse("sets its own learning rate")), Limits()),
        (Script(has_clock=True, undoes_merges=True), Limits()),
        (Script(entries=128, all_of_loop=[Script(is_on=True)]), FREE),
    ):
        assert check(make_policy(Chooser, training), Choice(Way(), Limits(), UNTIMED)) == (limits, True)


def test_the_first_sketches_are_dropped_only_when_a_stream_begins():
    for before, after, are_kept in ((Way(), STREAM, False), (STREAM, STREAM, True), (Way(), Way(), True)):
        chooser = make_policy(Chooser, Script())
        chooser.node.monitor.add_gradient(torch.ones(ENTRIES), 0, 1)
        check(chooser, Choice(before, Limits(), UNTIMED), after)
        state = chooser.node.monitor.state()
        assert state["sums"].any() == state["counts"].any() == are_kept


def test_a_skew_in_the_shortest_cycle_ends_local_steps_and_the_boost_never_rises():
    ended = Limits(period=1, cycle=0.0, period_hold=300)
    for skew, period, watches, limits in (
        (0.3, 4, True, ended),
        (0.3, 5, True, FREE),
        (0.3, 4, False, FREE),
        (0.0, 4, True, FREE),
    ):
        chooser = make_policy(Chooser, Script())
        chooser.node.watches_updates = watches
        chooser._measure_drift = Answers((Drift(skew), 1.0, replace(FREE, boost=5.0)))
        assert check(chooser, Choice(replace(STREAM, period=period), FREE, TIMED)) == (limits, False)


def test_a_verdict_lasts_and_a_requested_check_measures():
    chooser = make_policy(Chooser, Script())
    chooser.node.crew.is_check_due = True
    for skew, has_verdict in ((None, False), (0.0, True), (None, True)):
        chooser._measure_drift = Answers((Drift(skew), 1.0, FREE))
        assert check(chooser, Choice(STREAM, FREE)) == (FREE, True)
        assert chooser.node.crew.has_verdict == has_verdict


def test_a_stream_is_checked_within_two_minutes_unless_that_costs_a_percent_of_its_time():
    for seconds, checking, lags, steps in (
        (0.0, 0.1, (), 0),
        (0.5, 0.1, (), 200),  # twice the steps so far
        (0.7, 0.1, (), 172),
        (0.25, 1.0, (), 200),
        (0.7, 2.0, (), 286),
        (0.5, 0.1, (4.5, 6.125), 613),
        (0.5, 0.1, (1.0,), 200),
    ):
        chooser = make_policy(Chooser, Script())
        if lags:
            chooser.node.crew.roster = SimpleNamespace(followers=dict(enumerate(Effort(lag=each) for each in lags)))
        timings = replace(TIMED, rate=SKETCH_BYTES / checking)
        assert chooser._steps_to_stream_check(replace(STREAM, seconds=seconds), timings) == steps


def test_links_are_measured_again_unless_a_stream_keeps_up(monkeypatch):
    monkeypatch.setattr(choice, "measure_links", Answers(replace(TIMED, rate=2.0)))
    for way, recent, is_requested, rate in (
        (replace(STREAM, seconds=2.4), 9.0, False, 1),
        (replace(STREAM, seconds=2.5), 2.0, False, 2),
        (Way(period=4, seconds=2.0), 2.0, False, 2),
        (replace(STREAM, seconds=9.0), 2.4, True, 1),
        (replace(STREAM, seconds=2.0), 2.5, True, 2),
    ):
        chooser = make_policy(Chooser, Script())
        chooser.node.crew = SimpleNamespace(step_seconds=1.0, recent_seconds=recent, is_check_due=is_requested)
        chooser.node.worker.of_last = lambda own: 2 * own  # so a step takes two seconds
        assert drive(chooser._measure(replace(TIMED, rate=1.0), FREE, way)).rate == rate


def test_speeds_are_the_present_shares_of_a_batch_over_the_seconds():
    chooser = make_policy(Chooser, Script(smallest_batch=1))
    chooser.node.worker.time = 2.0
    assert drive(chooser._measure_loop_speeds()) == Timings((5, 5, 5), 6)
    chooser.node.shared[LOAD] = {"rates": torch.tensor([1.0, 2.0, 3.0])}
    assert drive(chooser._measure_loop_speeds()) == Timings((2.5, 5, 7.5), 4)


def pick(limits, exchanging, done=100, **attributes):
    """Return the strategy for steps of a second, and whether the crew may let some follow; None if it is not asked."""

    async def plan(way, before, timings, workers, exchange, done, is_free):
        asked.append(is_free)
        return way

    asked = [None]
    chooser = make_policy(Chooser, Script(**attributes), done)
    chooser.node.crew.plan = plan
    timings = replace(TIMED, rate=4 * ENTRIES / exchanging)
    way, _ = drive(chooser._pick_strategy(timings, limits, Choice(STREAM, limits, timings)))
    return way, asked[-1]


def test_on_a_fast_link_only_a_loop_with_a_clock_streams(trials):
    way, is_free = pick(Limits(period=32), 0.01, done=1536)
    assert (way.codec, way.period, is_free) == ("dense", 1, None)
    way, is_free = pick(Limits(period=4), 0.01, has_clock=True)
    assert (way.codec, way.period, way.reason, is_free) == ("int2", 2, NO_REASON, True)
    pick(Limits(period=32), 0.01, all_of_loop=[Script(entries=2 * ENTRIES, is_on=True)])
    # The longest period is the root of a worker's steps, in a run of 1000 steps or twice those so far.
    assert [each[1:] for each in trials] == [(32, 0, 1536, 1000), (1, 0, 100, 1000), (16, 0, 100, 1000)]


def test_on_a_slow_link_a_cycle_is_as_long_as_data_and_optimizer_allow():
    assert pick(FREE, 3000.0)[0].period > 32
    way, _ = pick(replace(SKEWED, period=16, cycle=16.0), 3000.0)
    assert (way.period, way.reason) == (16, DIFFERENT_DATA)
    way, _ = pick(FREE, 3000.0, undoes_merges=True)
    assert (way.is_synchronous, way.reason) == (True, OWN_WEIGHTS)


@pytest.mark.parametrize("exchanging", [0.01, 8.0])
def test_a_clock_on_different_data_that_cannot_share_gradients_averages_them(exchanging):
    way, is_free = pick(SKEWED, exchanging, has_clock=True)
    assert (way.streams, way.period, way.reason, way.evidence, is_free) == (False, 1, DIFFERENT_DATA, 0.5, False)


def test_a_clock_on_different_data_leaves_the_exchange_to_its_script_and_names_the_argument():
    script = Script(has_clock=True, can_share_gradients=True)
    chooser = make_policy(Chooser, script)
    chooser.node.change_to = Answers(None)
    chooser._measure_drift = Answers((Drift(0.5), 1.0, SKEWED))
    assert drive(chooser.check(Choice(replace(STREAM, until=100), FREE, TIMED))).way.is_synchronous
    assert script.data.shares_gradients
    assert "`samples=len(dataset)`" in script.lines[0]


def test_a_clock_on_different_data_does_not_share_gradients_that_one_worker_has_no_room_for():
    script = Script(has_clock=True, can_share_gradients=True)
    chooser = make_policy(Chooser, script)
    chooser.node.worker.of_last = torch.zeros_like
    chooser._measure_drift = Answers((Drift(0.5), 1.0, SKEWED))
    assert check(chooser, Choice(STREAM, FREE, TIMED))[0].skew
    assert not script.data.shares_gradients
    assert "too little free memory" in script.lines[1]


@pytest.mark.parametrize(("period", "stops"), [(1, False), (4, True)])
def test_local_steps_that_go_on_with_different_data_stop_the_script(period, stops):
    script = Script()
    refusals = []
    script.data.refuse_difference = lambda problem, remedy: refusals.append(problem)
    chooser = make_policy(Chooser, script)
    chooser._measure_drift = Answers((Drift(0.5), 1.0, SKEWED))
    chooser._choose = Answers(Choice(Way(period=period), SKEWED))
    drive(chooser.check(Choice(replace(STREAM, until=100), FREE, TIMED)))
    assert any("can't share their gradients" in each for each in refusals) == stops


def test_gpus_learn_only_from_a_planned_stream_and_with_its_codec():
    def learn_delay(way, link, computing):
        learned.append((link.is_coarse, link.coding, computing))

    learned = []
    seconds = GpuSeconds(0.0, 0.0, 0.0)._replace(coding=0.5 / ENTRIES)
    gpu = SimpleNamespace(seconds=seconds, stop_timing=Answers(None), learn_delay=learn_delay)
    chooser = make_policy(Chooser, Script(), gpu=gpu)
    coarse = replace(STREAM, codec="sparse_sign")
    for way, timings in ((Way(), TIMED), (STREAM, None), (coarse, TIMED)):
        check(chooser, Choice(way, FREE, timings))
    for timings in (UNTIMED, TIMED):
        drive(chooser._pick_strategy(TIMED, FREE, Choice(coarse, FREE, timings)))
    assert gpu.stop_timing.calls == [(100,)]
    assert learned == [(True, 0.5, 1.0)]


def test_a_corrected_stream_needs_a_skew_a_clock_and_an_optimizer_that_bears_it():
    assert not pick(Limits(), 8.0, has_clock=True)[0].streams
    assert not pick(SKEWED, 8.0, all_of_loop=[Script(entries=2 * ENTRIES, is_on=True)])[0].streams
    way, _ = pick(replace(SKEWED, period=4), 8.0, has_clock=True, undoes_merges=True)
    assert (way.streams, way.reason) == (False, OWN_WEIGHTS)
