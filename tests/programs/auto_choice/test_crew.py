from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from quorate.engines.processes.coroutines import drive
from quorate.exchange.exchange import Exchange
from quorate.programs.auto_choice import crew
from quorate.programs.auto_choice.timings import Timings
from quorate.programs.auto_choice.ways import SCATTERED, Way
from quorate.programs.local_steps.followers import FollowerAverager, LeaderAverager
from quorate.programs.local_steps.planner import Link, Workers
from quorate.programs.local_steps.stream_averager import StreamAverager
from quorate.programs.scaling.rule import Conditions, Decision
from quorate.training.script import NOT_YET_KNOWN
from tests.programs.auto_choice.stand_ins import STREAM, Answers, Node, Script

EQUAL, UNEQUAL = (1.0, 1.0, 1.0), (1.0, 1.0, 4.0)  # seconds of a step


@pytest.fixture(autouse=True)
def links(monkeypatch):
    """The changes are one byte. Returns the measurement of single links, which are fast and equal."""
    measure = Answers((Timings(EQUAL, 1.0), [1.0] * 3))
    monkeypatch.setattr(crew, "measure_each_link", measure)
    monkeypatch.setattr(crew, "forecast_streams", lambda _, __, timings: [Link(0.0, 1 / timings.rate, 0.0, 0.0)])
    return measure


class Member:
    """One of three workers with the same data."""

    def __init__(self, rank=0, **attributes):
        self.node = Node(rank=rank)
        self.script = Script(**{"has_same_data": True, "why_all_step": "", **attributes})
        self.crew = crew.Crew(self.node, self.script, self.script)
        self.averager = SimpleNamespace(
            has_waited=False, is_check_due=False, decision=Decision(), conditions=Conditions()
        )
        self.done = 0

    def plan(self, seconds=UNEQUAL, way=STREAM, before=STREAM, rate=1e9, is_free=True):
        timings = Timings(tuple(10 / each for each in seconds), 1.0, rate=rate)
        workers = Workers(3, max(seconds), adaptive_rate=True, has_clock=True)
        return drive(self.crew.plan(way, before, timings, workers, Exchange(), self.done, is_free))

    def run(self, steps, seconds=1.0, pace=1.0, interval=1):
        """Make steps until the crew asks for a check, and return that step; None if it does not ask."""
        self.averager.wants_check = False
        for _ in range(steps):
            self.done += 1
            self.node.time += pace
            self.crew.watch(self.averager, self.done, seconds, interval)
            if self.averager.wants_check:
                return self.done
        return None


def test_a_slow_worker_follows_until_it_is_as_fast_as_the_others(links):
    member = Member()
    assert member.plan(way=replace(STREAM, seconds=4.0)) == replace(STREAM, period=2, collective=SCATTERED)
    assert member.script.laggards.followers == {2: 0.25}
    assert member.crew.get_averager_type() is LeaderAverager
    assert not links.calls
    member.done = 20
    member.plan((1.0, 1.0, 5.0))
    assert member.plan(EQUAL) == STREAM
    assert len(links.calls) == 2
    assert member.script.laggards.followers == {}
    assert member.crew.get_averager_type() is StreamAverager
    first, second = member.script.lines
    assert first.startswith(
        "step 1: the other workers don't wait for rank 2. It makes 25% of the steps, and gets the averaged model"
        " every 4 steps."
    )
    assert second == "step 21: all workers take part in every step again"


def test_a_follower_prints_nothing_and_does_not_mind_late_rounds():
    member = Member(rank=2)
    member.plan()
    assert member.crew.get_averager_type() is FollowerAverager
    member.averager = object.__new__(FollowerAverager)
    member.averager.is_check_due = False
    member.averager.decision = Decision(has_exploded=True)
    assert member.run(20, seconds=4.0, pace=4.0) is None
    assert member.script.lines == []


def test_all_lead_without_a_stream_at_an_adaptive_rate_on_similar_data():
    for settings in ({"is_free": False}, {"way": Way(adaptive_rate=True)}, {"way": Way(codec="int2")}):
        member = Member()
        member.plan(**settings)
        member.plan(**settings)
        assert member.crew.roster is None


def test_workers_with_their_own_data_follow_only_after_a_verdict():
    member = Member(has_same_data=False)
    member.plan(EQUAL)
    assert not member.crew.awaits_verdict
    assert member.plan() == STREAM
    assert member.crew.awaits_verdict
    member.script.laggards.why_all_step = "it logs"
    assert member.run(1) is None
    member.script.laggards.why_all_step = ""
    member.crew.has_verdict = True
    member.plan((4.0, 1.0, 5.0))
    assert not member.crew.awaits_verdict
    assert member.script.laggards.followers == {0: 0.25, 2: 0.2}
    waiting, following = member.script.lines
    assert "wait for the slowest one until" in waiting
    assert "wait for ranks 0" in following
    assert "assumed to be alike" not in following


@pytest.mark.parametrize(
    ("obstacle", "slowest", "is_told"),
    [
        ({"why_all_step": "it logs"}, 4.0, True),
        ({"why_all_lead": lambda: "it logs"}, 4.0, True),
        ({"why_all_step": "it logs"}, 1.3, False),
        ({"why_all_step": NOT_YET_KNOWN}, 4.0, False),
    ],
)
def test_an_obstacle_keeps_all_in_step_and_its_end_causes_a_check(obstacle, slowest, is_told):
    member = Member(**obstacle)
    for _ in range(2):
        assert member.plan((1.0, 1.0, slowest)) == STREAM
    assert member.script.lines == ["all workers wait for the slower rank 2, since it logs"] * is_told
    assert member.run(1) is None
    vars(member.script.laggards).update(why_all_step="", why_all_lead=str)
    assert member.run(1) == 2
    member.plan(EQUAL)
    assert member.run(1) is None


@pytest.mark.parametrize(("of_peer", "followers"), [([0, 1], {1: 1.0}), ([1, 1], {})])
def test_a_thin_link_follows_if_all_must_step_but_not_if_all_must_lead(monkeypatch, of_peer, followers):
    monkeypatch.setattr(crew, "measure_each_link", Answers((Timings(EQUAL, 1.0, rate=10.0), [1.0, 4000.0, 1.0])))
    member = Member()
    member.node.of_last = lambda own: torch.tensor(of_peer)
    assert member.plan(way=replace(STREAM, seconds=4.0), rate=0.0025).seconds == 4
    assert member.script.laggards.followers == followers


def test_followers_on_thin_links_are_reconsidered_only_when_all_must_lead(monkeypatch):
    monkeypatch.setattr(crew, "measure_each_link", Answers((Timings(EQUAL, 1.0, rate=10.0), [1.0, 1000.0, 1.0])))
    member = Member()
    assert member.plan(EQUAL, rate=0.01).period == 2
    member.script.laggards.why_all_step = "it logs"
    assert member.run(5) is None
    member.script.laggards.why_all_lead = lambda: "it has weights"
    assert member.run(1) == 6


def test_links_are_measured_once_for_each_rate_that_limits_the_fastest_worker(links):
    member = Member(why_all_step="it logs")
    counts = []
    for rate in (1.0, 0.4, 0.4, 0.3):  # two fragments must take less than two steps
        member.plan(rate=rate)
        counts.append(len(links.calls))
    assert counts == [0, 1, 1, 2]


def test_rare_averages_are_mentioned():
    member = Member()
    member.plan(EQUAL, replace(STREAM, period=64))
    (line,) = member.script.lines
    assert line.startswith("the link allows an average only every 64 steps")


def test_five_steps_at_another_speed_cause_a_check():
    for seconds, step in ((0.69, 5), (0.72, None), (1.4, None), (1.42, 5)):
        member = Member()
        member.plan()
        assert member.run(8, seconds) == step


def test_six_late_rounds_of_sixteen_cause_a_check():
    member = Member()
    way = replace(STREAM, interval=2)
    member.plan(EQUAL, way)
    for rounds, pace in ((6, 0.5), (5, 1.5), (11, 1.4), (5, 1.5)):
        assert member.run(2 * rounds, pace=pace, interval=2) is None
    assert member.run(2, pace=1.5, interval=2) == 56
    assert member.crew.recent_seconds == pytest.approx(1.5)
    member.plan(EQUAL, way)
    assert member.run(2, pace=1.5, interval=2) is None


def test_three_waits_cause_a_check():
    member = Member()
    member.plan(EQUAL)
    found = []
    for _ in range(3):
        member.averager.has_waited = True
        found.append(member.run(3))
    assert found == [None, None, 7]


def test_a_request_stands_until_it_is_sent():
    member = Member()
    member.plan()
    member.averager.wants_check = True
    member.crew.watch(member.averager, 1, 1.0, 1)
    assert member.averager.wants_check


def test_each_request_that_changes_nothing_is_followed_by_a_longer_pause():
    member = Member()
    member.averager.is_check_due = True
    steps = []
    for seconds, before in ((UNEQUAL, STREAM), (EQUAL, STREAM), (EQUAL, Way()), (EQUAL, STREAM), (EQUAL, STREAM)):
        member.plan(seconds, before=before)
        assert not member.crew.is_check_due
        steps.append(member.run(100, seconds=2.0))
    assert steps == [5, 6, 7, 7 + 16, 7 + 16 + 64]


def test_the_step_time_is_the_median_of_the_last_five_that_a_stream_has_made():
    member = Member()
    assert (member.crew.step_seconds, member.crew.recent_seconds) == (0, 0)
    for seconds in (9.0, 2.0, 30.0, 3.0, 1.0, 5.0):
        member.run(1, seconds, pace=2 * seconds)
    assert member.crew.recent_seconds == 6
    member.script.laggards.sits_out = True
    member.run(1, 50.0)
    member.plan(EQUAL)
    assert member.crew.step_seconds == 3
    member.plan(EQUAL, Way())
    assert member.crew.step_seconds == 0


def test_spare_workers_are_named_at_step_128_and_then_four_times_as_late(monkeypatch):
    member = Member()
    verdicts = iter([[2], [], [1]])
    monkeypatch.setattr(crew, "list_spare_workers", lambda *_: next(verdicts))
    for step in (127, 128, 511, 512, 2047, 2048):
        member.done = step - 1
        member.run(1)
    beginnings = [each.partition(",")[0] for each in member.script.lines]
    assert beginnings == ["step 129: without rank 2", "step 2049: without rank 1"]


def test_a_resumed_run_measures_its_gain_before_it_names_spare_workers(monkeypatch):
    member = Member()
    monkeypatch.setattr(crew, "list_spare_workers", lambda *_: [2])
    for step in (1001, 1128, 1129):
        member.done = step - 1
        member.run(1)
    assert [each.partition(",")[0] for each in member.script.lines] == ["step 1130: without rank 2"]


def test_an_explosion_is_reported_once_with_the_setting_that_limits_the_gain():
    member = Member()
    member.run(1)
    member.averager.decision = Decision(has_exploded=True)
    for _ in range(2):
        member.run(1)
    (line,) = member.script.lines
    assert line.startswith("step 3: the workers' steps have suddenly grown")
    assert "`max_gain`" in line


def test_links_that_carry_only_the_coarse_codec_are_measured(monkeypatch, links):
    monkeypatch.setattr(crew, "forecast_streams", lambda *_: [Link(0.0, 0.1, 0.0, 0.0, is_coarse=True)])
    Member().plan(EQUAL)
    assert len(links.calls) == 1
