"""The pace and the followers that a server chooses for measured times."""

from __future__ import annotations

from itertools import cycle
from math import exp, inf

import pytest
import torch

from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.planner import (
    WITH_SERVER,
    Link,
    Workers,
    forecast_boost,
    forecast_risk,
    forecast_rounds,
)
from quorate.programs.rounds import choice
from quorate.programs.rounds.choice import Chooser, _ChangeDetector, describe_pace
from quorate.programs.rounds.messages import Arrival, Pace, Packet
from quorate.programs.rounds.method import COARSE
from quorate.programs.scaling.lateness import find_trust
from tests.programs.rounds.parts import ROBUST, make_method, make_update, vary

PACE = Pace(number=3, period=2, fragments=8, adaptive_rate=True)
ENTRIES = 1024
UPLOAD_BYTES = 4 * ENTRIES
DOWNLOAD_BYTES = Exchange(Int4()).message_bytes(torch.zeros(ENTRIES))
ONE_BYTE = {"0.0": (torch.zeros(1, dtype=torch.uint8),)}


class Planner:
    """Proposes given rounds on the last link, and keeps its last arguments.

    A step takes `slowdown` seconds if a transfer takes over 2 seconds, and otherwise one.
    """

    rounds = (2, 1)
    slowdown = 10.0

    def __call__(self, links, workers, limits):
        self.links = links
        self.workers = workers
        self.limits = limits
        seconds = self.slowdown if links[0].transfer > 2 else 1.0
        forecast = forecast_rounds(*self.rounds, links[-1], workers, limits)
        return forecast._replace(seconds=seconds)


@pytest.fixture
def planner(monkeypatch):
    monkeypatch.setattr(choice, "plan_rounds", Planner())
    return choice.plan_rounds


def make_chooser(**settings):
    return Chooser(make_method(ENTRIES, downlink=Exchange(Int4()), **settings))


def report(chooser, worker, up=0.25, down=0.5, pace=PACE, count=3, **fields):
    """Add the updates of a worker whose link needs these seconds for the changes of the whole model."""
    fields = {"step_seconds": 2.0, "delay": 0.01} | fields
    update = make_update(pace=pace.number, download=down / DOWNLOAD_BYTES, **fields)
    arrival = Arrival(Packet(update, ONE_BYTE if up else {}), 0.0, up / UPLOAD_BYTES)
    for _ in range(count):
        chooser.add(worker, update, arrival, pace)


def choose(chooser, size, pace=PACE, step=0, has_clock=False):
    """Return the pace after three rounds, of which only the last has a choice."""
    return [chooser.choose(pace, step, range(size), 0, has_clock) for _ in range(3)][-1]


def test_the_first_pace_has_16_fragments():
    pace = make_chooser(lookahead=4.5).choose_first()
    assert pace == Pace(period=1, fragments=16, stretch=1 + 4.5 / 9)
    assert describe_pace(pace) == "streaming_sgd, 16 fragments"


@pytest.mark.parametrize(("up", "down", "is_coarse"), [(3.0, 5.0, False), (500.0, 3.0, True), (3.0, 500.0, True)])
def test_the_planner_gets_the_slowest_links_for_both_codecs_and_the_fastest_step(planner, up, down, is_coarse):
    chooser = make_chooser(may_coarsen=True, lookahead=0.5)
    report(chooser, 0, up=up, delay=20.0)
    report(chooser, 1, down=down, delay=23.0, step_seconds=1.5)
    report(chooser, 2, delay=29.0)
    chooser.add_work(0.5 / 8, PACE)
    choose(chooser, 3, vary(PACE, is_coarse=is_coarse))
    size = Exchange(COARSE).message_bytes(torch.zeros(ENTRIES)) / UPLOAD_BYTES
    transfers = [up + down + 0.5, size * (up + down) + 4 * 0.5]
    latency = 20 - transfers[is_coarse] / 8
    usual = Link(latency, transfers[0], 8e-9 * ENTRIES, 0.002, max(up, down), waiting=3)
    coarse = Link(latency, transfers[1], 16e-9 * ENTRIES, 0.002, max(size * max(up, down), 2), 3, size, True)
    assert planner.links == [pytest.approx(usual), pytest.approx(coarse)]
    assert planner.workers == Workers(3, 1.5, adaptive_rate=True, lookahead=0.5)
    assert planner.limits == WITH_SERVER


def test_sums_take_two_bytes_for_an_entry_and_overlap_only_half(planner):
    chooser = make_chooser(summed=2, is_adaptive=True)
    report(chooser, 0, up=6.0)
    choose(chooser, 1, vary(PACE, adaptive_rate=False), has_clock=True)
    (link,) = planner.links
    assert (link.latency, link.transfer, link.serial) == pytest.approx((0, 3 + 0.5, 0.5))
    assert planner.workers == Workers(2, 2.0, is_adaptive=True, has_clock=True)


def test_a_better_pace_gets_the_next_number_and_keeps_the_boost(planner):
    chooser = make_chooser(may_coarsen=True, lookahead=1.0)
    planner.rounds = (3, 2)
    pace = vary(PACE, period=8, boost=1.5)
    report(chooser, 0, delay=3.5)  # which is two steps, or three with the planner's reserve
    expected = vary(pace, number=4, fragments=3, period=2, overlap=2, stretch=1 + 1 / (3 + 2), is_coarse=True)
    assert choose(chooser, 1, pace) == expected


def test_a_pace_that_stays_gets_the_measured_overlap(planner):
    chooser = make_chooser(may_coarsen=True)
    planner.rounds = (32, 64)
    pace = vary(PACE, is_coarse=True)
    report(chooser, 0, up=40.0, delay=4.5)
    assert choose(chooser, 1, pace) == vary(pace, overlap=3)


@pytest.mark.parametrize(
    ("is_adaptive", "fragments", "is_coarse", "expected"),
    [(True, 3, False, (4, 2)), (True, 2, True, (4, 2)), (False, 2, False, (4, 1))],
)
def test_different_data_force_a_short_cycle_with_the_usual_codec(is_adaptive, fragments, is_coarse, expected):
    chooser = make_chooser(may_coarsen=True, is_adaptive=is_adaptive)
    for worker in range(3):
        report(chooser, worker, up=50.0)
    pace = choose(chooser, 3, vary(PACE, period=1, fragments=fragments, is_coarse=is_coarse, skew=0.5), has_clock=True)
    assert (pace.number, pace.cycle) == expected
    assert not pace.is_coarse


@pytest.mark.parametrize(("step", "end"), [(20, 20 + 8 * 12), (1000, 1500)])
def test_a_failed_trial_limits_the_load_for_eight_cycles_or_half_the_run_unless_data_differ(planner, step, end):
    chooser = make_chooser()
    pace = PACE
    for planner.rounds, up in (((2, 1), 0.25), ((6, 2), 500.0)):
        report(chooser, 0, up, pace=pace, count=8)
        pace = choose(chooser, 1, choose(chooser, 1, pace, step), step)
        assert (pace.fragments, pace.period) == planner.rounds
    report(chooser, 0, pace=pace)
    for now, skew, load in ((end - 1, 0.0, 1 / 12), (end, 0.0, inf), (end - 1, 0.5, inf)):
        choose(chooser, 1, vary(pace, skew=skew), now)
        assert planner.limits.most_load == load


def test_after_a_change_one_noisy_measurement_does_not_change_the_pace_again(planner):
    chooser = make_chooser()
    planner.rounds = (6, 1)
    report(chooser, 0)
    pace = choose(chooser, 1)
    planner.rounds = (2, 1)
    report(chooser, 0, pace=pace, delay=0.5)
    assert choose(chooser, 1, pace).fragments == 6
    assert choose(chooser, 1, pace).fragments == 2


def make_comparison(noise):
    """Return a detector, and a function that shows it a pace whose cost is a multiple of the best one's."""
    detector = _ChangeDetector()
    workers = Workers(4, 2.0)
    waits = cycle([0.2, 2.4 * exp(noise) - 2.2])  # a step and its round take 2.4 s, or more by the noise

    def compare(ratio):
        links = [Link(50.0, 0.0, 0.0, 0.0), Link(0.1, 0.4, 0.0, 0.0, waiting=next(waits), is_coarse=True)]
        best = forecast_rounds(3, 1, links[1], workers, WITH_SERVER)
        current = forecast_rounds(4, 2, links[1], workers, WITH_SERVER)._replace(cost=ratio * best.cost)
        return detector.update(current, best, links, workers)

    return detector, compare


@pytest.mark.parametrize(
    ("noise", "changes", "needed"), [(0.01, 0, 1), (0.0, 3, 1), (0.01, 1, 7), (0.01, 2, 27), (0.01, 3, 54)]
)
def test_another_pace_must_save_more_steps_with_more_noise_and_after_more_changes(noise, changes, needed):
    detector, compare = make_comparison(noise)
    compare(9.0)
    for _ in range(changes):
        detector.note_change()
    compare(0.5)  # a loss is not carried forward
    # Each comparison saves 5 % of 6 steps. The thresholds are 2, 8 and at most 16 steps.
    assert [compare(1.07) for _ in range(needed)] == [False] * (needed - 1) + [True]


def test_another_pace_must_still_be_two_percent_better():
    _, compare = make_comparison(0.0)
    assert [compare(each) for each in (2.0, 1.019, 1.021)] == [True, False, True]


def find_followers(chooser, seconds, pace=PACE, has_clock=True):
    for worker, each in enumerate(seconds):
        report(chooser, worker, up=each - 0.5, down=0.5, count=8)
    choose(chooser, len(seconds), pace, has_clock=has_clock)
    return chooser.followers


def test_a_worker_follows_from_two_and_a_half_times_the_usual_time_down_to_one_and_a_half(planner):
    chooser = make_chooser()
    found = [find_followers(chooser, [1.5, 1.5 * ratio]) for ratio in (2.45, 2.55, 1.55, 1.45)]
    assert found == [set(), {1}, {1}, set()]


def test_the_pace_suits_the_leaders_also_if_a_follower_has_not_yet_uploaded(planner):
    chooser = make_chooser()
    for worker in range(3):
        report(chooser, worker)
    report(chooser, 3, up=0.0, down=30.0, step_seconds=1.9)
    report(chooser, 4, down=30.0, count=2)  # too few to judge
    choose(chooser, 5, has_clock=True)
    assert chooser.followers == {3}
    assert planner.links[0].transfer == pytest.approx(0.75)
    assert (planner.workers.size, planner.workers.step_seconds) == (4, 2.0)


def test_nobody_follows_workers_whose_uploads_are_not_yet_measured(planner):
    chooser = make_chooser()
    report(chooser, 0, up=0.0)
    report(chooser, 1, down=30.0)
    choose(chooser, 2, has_clock=True)
    assert not chooser.followers


def test_followers_need_an_adaptive_clock_equal_data_and_a_plain_weighted_mean(planner):
    for settings in ({"summed": 2}, {"weighting": "equal"}, ROBUST):
        assert not find_followers(make_chooser(**settings), [1, 30])
    chooser = make_chooser()
    for other in ({"has_clock": False}, {"pace": vary(PACE, adaptive_rate=False)}, {"pace": vary(PACE, skew=0.5)}):
        assert find_followers(chooser, [1, 30])
        assert not find_followers(chooser, [1, 30], **other)


@pytest.mark.parametrize(("gain", "followers"), [(1.059, set()), (1.061, {2})])
def test_a_follower_must_make_the_run_six_percent_faster(planner, gain, followers):
    chooser = make_chooser(may_coarsen=True)
    report(chooser, 0)
    report(chooser, 1, step_seconds=4.0)
    report(chooser, 2, up=4.0, down=2.0, step_seconds=2.5)
    risk = forecast_risk(2, is_coarse=True)
    # A speed of 0.8 has a lag of 0.25, and one of 0.5 of 1. A follower's is 3 steps for its exchange, and a cycle.
    leading = forecast_boost(1 + 0.5 * find_trust(risk, 1) + 0.8 * find_trust(risk, 0.25), 2, True)
    excess = 1.3**0.5  # the late workers then make more steps than the other one
    following = forecast_boost(1 + 0.5 * find_trust(risk, excess) + 0.8 * find_trust(risk, 5 * excess), 2, True)
    planner.slowdown = gain * leading / following
    choose(chooser, 3, has_clock=True)
    assert chooser.followers == followers


def test_with_different_data_and_a_clock_the_best_pace_is_not_replaced_by_itself():
    chooser = make_chooser(is_adaptive=True)
    pace = vary(PACE, period=1, fragments=2, skew=0.5)
    for worker in range(3):
        report(chooser, worker, up=50.0)
    chosen = choose(chooser, 3, pace, has_clock=True)
    assert (chosen.fragments, chosen.period, chosen.number) == (2, 1, pace.number)


def test_a_follower_that_is_left_alone_leads(planner):
    chooser = make_chooser()
    assert find_followers(chooser, [30, 1]) == {0}
    assert not find_followers(chooser, [30])
