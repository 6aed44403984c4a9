from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from quorate.engines.processes.coroutines import drive
from quorate.programs.auto_choice.drift import Drift, Limits
from quorate.programs.auto_choice.policy import Choice, Policy
from quorate.programs.auto_choice.timings import Timings
from quorate.programs.auto_choice.ways import (
    CAUTION,
    COMPRESSION_ERROR,
    DIFFERENT_DATA,
    FINAL_LOSS,
    NO_REASON,
    OWN_WEIGHTS,
    Way,
)
from quorate.programs.common.load_balancing import LOAD
from quorate.programs.local_steps.planner import Workers
from tests.programs.auto_choice.stand_ins import STREAM, Answers, Recipe, Script, make_policy

OLD, NEW = Timings((10.0,) * 3, 3.0), Timings((20.0,) * 3, 1.5)
EXACT, LOCAL, ALONE = Way(seconds=1.0), Way(period=8, seconds=1.0), Way(alone=0, seconds=0.125)
LOW = Way(codec="power_sgd", seconds=1.0)
CALM, LIMITS = Drift(), Limits()


class Fixed(Policy):
    """Measures `NEW` within `measuring` seconds, and picks `way`."""

    measuring = 0.0

    async def check(self, before):
        raise NotImplementedError

    async def _measure(self, known, limits, way):
        self.node.worker.time += self.measuring
        return NEW

    async def _pick_strategy(self, timings, limits, last):
        return self.way, timings


def choose(before, way=None, *, taken=1.0, drift=CALM, limits=LIMITS, policy=None, **settings):
    """Return the choice after a check, by default at step 100."""
    policy = policy or make_policy(Fixed, Script())
    policy.way = way or before.way
    policy.node.change_to = Answers(None)
    return drive(policy._choose(before, drift, taken, limits, **settings))


def test_a_choice_resumes_on_the_same_workers_and_starts_anew_on_others():
    choice = Choice(replace(LOCAL, until=64), Limits(period=16), OLD, 70)
    assert Choice.from_state(choice.state(), 20, 3, False) == choice
    assert Choice.from_state({}, 0, 3, False) == Choice(Way(), Limits(period=1))
    assert Choice.from_state(choice.state(), 20, 2, True) == Choice(replace(LOCAL, until=24), Limits(period=4))
    assert Choice.from_state(replace(choice, timings=None).state(), 64, 3, False) == Choice(choice.way, LIMITS)
    assert Choice.from_state(replace(choice, way=ALONE).state(), 20, 2, False) == Choice(Way(), LIMITS)


def test_the_boost_is_what_the_members_shares_need_within_its_limit():
    timings = Timings((9.0, 50.0, 16.0), 1.0, left_out=(1,))  # shares of 0.6² and 0.8²
    assert Choice(LOCAL, LIMITS, timings).boost() == pytest.approx(1 / (0.6**3 + 0.8**3))
    assert Choice(LOCAL, Limits(boost=1.1), timings).boost() == 1.1
    assert Choice(LOCAL, Limits(boost=9), Timings((0.0,) * 4, 0.0)).boost() == 2
    assert Choice(LOCAL, LIMITS).boost() == 1


def test_only_adaptive_local_steps_at_a_fixed_rate_are_boosted():
    choices = [Choice(way, Limits(boost=1.3), OLD) for way in (LOCAL, EXACT, STREAM)]
    assert list(map(make_policy(Fixed, Script()).find_boost, choices)) == [1.3, 1, 1]
    assert make_policy(Fixed, Script(torch.optim.SGD)).find_boost(choices[0]) == 1


def test_workers_look_ahead_only_with_an_adaptive_optimizer_or_rate():
    momentum = partial(torch.optim.SGD, momentum=0.9)
    for training, adapts, expected in (
        (Script(has_clock=True), False, Workers(3, 0.5, is_adaptive=True, has_clock=True)),
        (Script(momentum), True, Workers(3, 0.5, has_momentum=True, adaptive_rate=True, lookahead=0.5)),
        (Recipe(momentum), False, Workers(3, 0.5, has_momentum=True)),
    ):
        timings = Timings((20.0, 1.0, 20.0, 20.0), 1.5, left_out=(1,))
        assert make_policy(Fixed, training)._describe_workers(timings, adapts) == expected


def test_speeds_are_measured_when_they_are_due_and_a_quarter_off_the_forecast():
    before = Choice(Way(seconds=5.0), LIMITS, OLD, speeds_due=100)
    found = [choose(before, EXACT, taken=each) for each in (3.9, 4.0, 6.25, 6.3)]
    assert [(each.timings, each.way.seconds) for each in found] == [(NEW, 3.9), (OLD, 5), (OLD, 5), (NEW, 6.3)]
    assert {each.speeds_due for each in found} == {132}
    early = replace(before, speeds_due=101)
    assert choose(early, taken=9.0) == replace(early, way=Way(seconds=5.0, until=101))
    assert choose(early, must_measure=True).timings == NEW
    assert choose(replace(early, timings=None), EXACT) == Choice(replace(EXACT, until=132), LIMITS, NEW, 132)
    alone = choose(replace(before, way=ALONE), replace(ALONE, seconds=0.5), taken=ALONE.seconds)
    assert (alone.timings, alone.way.seconds) == (NEW, 0.5)


@pytest.mark.parametrize(
    ("done", "way", "measures", "changes"),
    [(100, EXACT, False, False), (100, EXACT, True, False), (100, LOCAL, False, True), (0, EXACT, False, True)],
)
def test_a_change_restarts_the_timer_and_like_a_measurement_the_load_balancing(done, way, measures, changes):
    policy = make_policy(Fixed, Script(), done)
    node = policy.node
    node.shared[LOAD] = {}
    node.worker.time = 7.0
    choice = choose(Choice(EXACT, LIMITS, OLD, 500), way, policy=policy, must_measure=measures)
    assert node.change_to.calls == [(way,)] * changes
    assert (LOAD not in node.shared) == (measures or changes)
    assert (node.step_seconds(), choice.speeds_due) == ((0, done + 32) if changes else (7, 500))


def test_compression_that_is_given_up_is_named_as_the_reason():
    for way, compression, expected in ((LOW, 2, (COMPRESSION_ERROR, 6)), (LOW, 3, (0, 0)), (EXACT, 2, (0, 0))):
        before = Choice(way, Limits(compression=3), OLD)
        chosen = choose(before, EXACT, limits=Limits(compression=compression, lag=6.0)).way
        assert (chosen.reason, chosen.evidence) == expected


def test_speeds_are_due_after_ten_seconds_unless_a_check_costs_more():
    for way, done, measuring, steps in (
        (Way(seconds=0.15), 1000, 1.0, 67),
        (Way(), 100, 0.0, 9900),  # the rest of the run
        (ALONE, 100, 0.1, 80),
        (ALONE, 100, 1.0, 400),  # of which measuring takes 2 %
        (ALONE, 100, 3.0, 800),  # 100 seconds
        (STREAM, 100, 0.0, 32),
        (STREAM, 1000, 0.0, 250),
        (replace(STREAM, period=16), 100, 0.0, 64),
    ):
        policy = make_policy(Fixed, Script(), done, size=2)
        policy.measuring = measuring
        policy.node.worker.time = 50.0
        policy.node.worker.of_last = lambda own: 2 * own
        assert choose(Choice(way, LIMITS), policy=policy).speeds_due == done + steps, way


def test_drift_is_checked_soon_after_trouble_and_rarely_once_it_has_settled():
    unstable, restless = Drift(growth=3.0), Drift(growth=2.0)
    cautious = replace(EXACT, reason=CAUTION)
    for way, drift, any_data, until in (
        (EXACT, unstable, False, 5000),
        (replace(EXACT, reason=FINAL_LOSS), unstable, False, 5000),
        (replace(ALONE, reason=CAUTION), unstable, False, 5000),
        (cautious, unstable, False, 108),
        (LOW, unstable, False, 116),
        (LOCAL, unstable, False, 136),  # four periods, and the rest of the present one
        (STREAM, unstable, False, 132),
        (replace(STREAM, period=64), unstable, False, 256),  # likewise, in stretches of 32 steps
        (LOCAL, CALM, True, 904),
        (LOCAL, CALM, False, 152),
        (LOCAL, restless, True, 152),
        (LOW, CALM, True, 150),
        (cautious, CALM, True, 200),
        (replace(LOCAL, period=32), CALM, False, 256),
    ):
        policy = make_policy(Fixed, Script(any_data=any_data))
        assert choose(Choice(way, LIMITS, OLD, 5000), drift=drift, policy=policy).way.until == until, (way, drift)


def test_a_stream_is_not_checked_sooner_than_is_worth_it():
    policy = make_policy(Fixed, Script())
    policy._steps_to_stream_check = lambda way, timings: 300
    assert choose(Choice(EXACT, LIMITS, OLD), STREAM, policy=policy).way.until == 400


def test_a_change_a_higher_boost_or_an_open_question_brings_the_check_forward():
    local, stream = (Choice(way, LIMITS, OLD, 5000) for way in (LOCAL, STREAM))
    assert choose(local, LOW).way.until == 116
    assert choose(local, limits=Limits(boost=1.6)).way.until == 136
    assert choose(stream, limits=Limits(boost=1.6)).way.until == 152
    assert choose(stream, limits=Limits(suspected=1)).way.until == 132
    policy = make_policy(Fixed, Script())
    policy.node.done = 108
    policy.node.crew.awaits_verdict = True
    assert choose(replace(stream, way=replace(STREAM, period=12)), policy=policy).way.until == 156


def test_drift_is_measured_once_several_workers_have_been_timed():
    policy = make_policy(Fixed, Script())
    policy.node.monitor.measure = Answers((Drift(0.5), 2.0))
    assert drive(policy._measure_drift(Choice(LOCAL, LIMITS))) == (CALM, 1.0, LIMITS)
    assert drive(policy._measure_drift(Choice(Way(alone=0, seconds=3.0), LIMITS, OLD)))[:2] == (CALM, 3.0)
    limits = LIMITS.adapt_to_drift(Drift(0.5), LOCAL, 100, False)
    assert drive(policy._measure_drift(Choice(LOCAL, LIMITS, OLD))) == (Drift(0.5), 2.0, limits)


@pytest.mark.parametrize(("leaders", "verdict"), [(None, 0.5), ((0, 1), None)])
def test_only_leaders_count_as_evidence_of_a_skew(leaders, verdict):
    policy = make_policy(Fixed, Script(), size=8)
    node = policy.node
    node.begin(STREAM, {})
    node.crew.roster = leaders and SimpleNamespace(leaders=leaders)
    node.monitor.measure_updates = Answers((Drift(0.5), 2.0))
    drift, _, limits = drive(policy._measure_drift(Choice(replace(STREAM, period=2), LIMITS, OLD)))
    assert (drift.systematic, limits.suspected) == (verdict, verdict is None)
    assert node.monitor.measure_updates.calls == [(node.worker, node.weight, 0.0, 4, 0.9)]


def test_a_reason_is_given_only_if_a_forbidden_strategy_is_clearly_faster():
    skewed = Limits(period_reason=DIFFERENT_DATA, period_evidence=0.5)
    for way, faster, limits, undoes_merges, expected in (
        (Way(seconds=1.07), LOCAL, skewed, False, (NO_REASON, 0)),
        (Way(seconds=1.08), LOCAL, skewed, False, (DIFFERENT_DATA, 0.5)),
        (Way(alone=0, seconds=2.0), LOCAL, skewed, False, (DIFFERENT_DATA, 0.5)),
        (Way(alone=0, seconds=2.0), LOCAL, LIMITS, False, (NO_REASON, 0)),
        (Way(seconds=1.01), LOCAL, LIMITS, True, (OWN_WEIGHTS, 0)),
        (Way(seconds=1.0), LOCAL, LIMITS, True, (NO_REASON, 0)),
        (Way(seconds=2.0), LOW, LIMITS, True, (CAUTION, 0)),
    ):
        options = SimpleNamespace(cost=lambda each: 2 * each.seconds)
        forecaster = SimpleNamespace(options=options, best=lambda *_, faster=faster: faster)
        chosen = make_policy(Fixed, Script(undoes_merges=undoes_merges))._add_reason(way, forecaster, limits, 8)
        assert (chosen.reason, chosen.evidence) == expected, way


@pytest.mark.parametrize("has_same_data", [False, True])
@pytest.mark.parametrize("watches_updates", [False, True])
def test_a_lasting_drift_is_not_taken_for_different_data_if_these_were_found_equal(has_same_data, watches_updates):
    policy = make_policy(Fixed, Script(has_same_data=has_same_data))
    policy.node.watches_updates = watches_updates
    policy.node.step_seconds = lambda: 1.0
    policy.node.monitor.measure = policy.node.monitor.measure_updates = Answers((Drift(0.95), 1.0))
    _, _, limits = drive(policy._measure_drift(Choice(STREAM, LIMITS, OLD)))
    assert limits.skew == (0 if has_same_data else 0.95)
