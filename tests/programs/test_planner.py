"""The rounds that the planner chooses for each transport."""

from __future__ import annotations

import pytest

from quorate.programs.local_steps.planner import (
    IN_GROUP,
    WITH_SERVER,
    Link,
    Workers,
    count_streamed_steps,
    describe_rare_averages,
    forecast_boost,
    forecast_rounds,
    plan_rounds,
)
from quorate.programs.scaling.rounds import Rounds

WORKERS = Workers(8, step_seconds=1.0, is_adaptive=True, adaptive_rate=True, lookahead=1.0)


def make_link(seconds):
    return Link(latency=0.02, transfer=seconds, coding=0.0, per_round=0.0, bottleneck=seconds)


@pytest.mark.parametrize(("limits", "fewest"), [(IN_GROUP, 3), (WITH_SERVER, 2)])
def test_a_fast_link_gets_the_fewest_safe_fragments(limits, fewest):
    assert plan_rounds([make_link(0.1)], WORKERS, limits).rounds.cycle == 1
    assert plan_rounds([make_link(0.1)], WORKERS._replace(adaptive_rate=False), limits).rounds.cycle == fewest


@pytest.mark.parametrize("limits", [IN_GROUP, WITH_SERVER])
@pytest.mark.parametrize("seconds", [3, 30, 300])
def test_a_cycle_is_about_as_long_as_the_transfer(limits, seconds):
    rounds = plan_rounds([make_link(seconds)], WORKERS, limits).rounds
    rounds.require_valid()
    assert seconds <= rounds.cycle <= 2 * seconds


@pytest.mark.parametrize("limits", [IN_GROUP, WITH_SERVER])
def test_both_transports_obey_a_limit_on_drift(limits):
    assert plan_rounds([make_link(300)], WORKERS, limits._replace(longest_cycle=8)).rounds.cycle == 8
    assert plan_rounds([make_link(300)], WORKERS, limits._replace(longest_cycle=0)) is None


def test_only_pipelined_rounds_hide_a_long_latency():
    distant = make_link(0.0)._replace(latency=2.0)
    assert forecast_rounds(4, 1, distant, WORKERS, WITH_SERVER).seconds == 1
    assert forecast_rounds(4, 1, distant, WORKERS, IN_GROUP).seconds >= 2


def plan(link, limits, **workers):
    rounds = plan_rounds([link], WORKERS._replace(**workers), limits).rounds
    return rounds.fragments, rounds.interval


def test_a_delay_is_the_latency_and_whole_blocks_of_a_fragment():
    assert Link(0.5, 10.0, 7.0, 9.0).find_delay(4) == 0.5 + 2.5
    assert Link(0.5, 10.0, 7.0, 9.0, block=2.0).find_delay(4) == 0.5 + 4


@pytest.mark.parametrize(
    ("link", "limits", "overlap", "seconds"),
    [
        (Link(0, 0, coding=6, per_round=0.3), WITH_SERVER, 1, 2 + (0.3 + 6 / 4) / 3),
        (Link(3, 8, 0, 0, bottleneck=60), WITH_SERVER, 4, 1.15 * 60 / 12),  # 1.3 * 5 s are 3.25 steps
        (Link(30, 8, 0, 0, waiting=4), WITH_SERVER, 12, 1.15 * 36 / 12),
        (Link(30, 8, 0, 0, waiting=4), IN_GROUP, 3, 1.15 * 36 / 3),
        (Link(30, 8, 0, 0, waiting=4, serial=0.5, is_coarse=True), WITH_SERVER, 12, 1.15 * 16 / 3),
    ],
)
def test_a_step_takes_as_long_as_its_slowest_stage(link, limits, overlap, seconds):
    workers = WORKERS._replace(step_seconds=2.0, is_adaptive=False)
    rounds = Rounds(4, 3, overlap, lookahead=1.0, adaptive_rate=True)
    cost = seconds * count_streamed_steps(rounds, link.is_coarse, workers, limits)
    assert forecast_rounds(4, 3, link, workers, limits) == (rounds, link, pytest.approx(seconds), pytest.approx(cost))


@pytest.mark.parametrize(
    ("workers", "stale_steps"),
    [
        (Workers(5, 1.0, has_clock=True), 5 ** (8 / (8 + 20))),
        (Workers(5, 1.0, is_adaptive=True), 5 ** (8 / (8 + 8))),
        (Workers(5, 1.0, adaptive_rate=True), 5 ** (6.5 / (6.5 + 12))),
        (Workers(5, 1.0, adaptive_rate=True, has_clock=True), forecast_boost(5, 2) / forecast_boost(5, 8)),
    ],
)
def test_streamed_steps_include_staleness_drift_and_the_last_average(workers, stale_steps):
    rounds = Rounds(4, 3, overlap=2, adaptive_rate=workers.adaptive_rate)  # an age of 8, and a cycle of 12
    assert count_streamed_steps(rounds, False, workers, IN_GROUP) == pytest.approx(stale_steps * 1.008 * 1.012)


def test_the_coarse_codec_ages_changes_by_a_quarter():
    for limits, overhead in ((IN_GROUP, 1.012 * 1.04), (WITH_SERVER, 1.0)):
        steps = count_streamed_steps(Rounds(4, 3, overlap=2), True, Workers(8, 1.0), limits)
        assert steps == pytest.approx(8 ** (10 / 30) * 1.01 * overhead)
    assert forecast_boost(5, 8, is_coarse=True) == forecast_boost(5, 10)


def test_the_forecast_correlation_grows_with_the_age_up_to_one():
    for age, correlation in ((1.5, 0.08), (64, 0.32), (1e6, 1.0)):  # (64 / 2) ** 0.4 is 4
        risk = min(1, 1.5 * (correlation + 0.38 * age**0.5 / 301 ** (1 / 3)))
        assert forecast_boost(5, age) == pytest.approx((1 / 25 + 24 / 25 * risk**2) ** -0.5)


def test_different_data_limit_the_cycle_to_two_steps_with_adam_and_otherwise_to_one():
    assert plan(make_link(50), IN_GROUP.tighten_for_skew(True), adaptive_rate=False) in ((1, 2), (2, 1))
    assert plan(make_link(50), IN_GROUP.tighten_for_skew(False), adaptive_rate=False) == (1, 1)


def test_the_interval_of_a_group_covers_a_transfer_with_a_reserve_unless_the_cycle_is_limited():
    limits = IN_GROUP._replace(most_fragments=3)
    workers = {"adaptive_rate": False, "step_seconds": 2.0}
    assert plan(Link(0, 54, 0, 0), limits, **workers) == (3, 11)  # 1.15 * 18 s are 10.35 steps
    assert plan(Link(0, 54, 0, 0), limits._replace(longest_cycle=17), **workers) == (3, 5)
    assert plan(Link(0, 0, 0, 0), limits, has_clock=True, **workers) == (3, 1)


def test_momentum_needs_four_fragments_unless_each_step_has_a_round():
    assert plan(Link(1.5, 0, 0, 0), IN_GROUP) == (1, 2)
    assert plan(Link(1.5, 0, 0, 0), IN_GROUP, has_momentum=True) == (4, 2)
    assert plan(Link(0.5, 0, 0, 0), IN_GROUP, has_momentum=True) == (1, 1)


def test_a_clock_has_a_finer_choice_of_the_fragments_that_limit_the_load():
    link = Link(0, 0, 0, 0, size=0.5)
    limits = IN_GROUP._replace(most_load=0.1)
    assert plan(link, limits, has_clock=True) == (5, 1)
    assert plan(link, limits) == (6, 1)


def test_a_clock_limits_the_coarse_codec_to_a_cycle_of_four_steps():
    link = make_link(50)._replace(is_coarse=True)
    assert plan(link, WITH_SERVER, has_clock=True) == (4, 1)
    assert plan(link, WITH_SERVER)[0] > 4


def test_a_cycle_of_over_32_steps_gets_a_warning():
    assert describe_rare_averages(32) == ""
    assert "every 33 steps, so a run of less than 660 steps" in describe_rare_averages(33)


@pytest.mark.parametrize("limits", [IN_GROUP, WITH_SERVER])
@pytest.mark.parametrize(("size", "has_clock", "fragments"), [(8, True, 2), (8, False, 1), (2, True, 1)])
def test_many_workers_with_a_clock_keep_two_fragments_on_a_fast_link(limits, size, has_clock, fragments):
    workers = Workers(size, 1.0, adaptive_rate=True, has_clock=has_clock)
    assert plan_rounds([Link(0.001, 0.001, 0.0, 0.0)], workers, limits).rounds.fragments == fragments
