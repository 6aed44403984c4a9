"""The rounds that the planner chooses for each transport."""

from __future__ import annotations

import pytest

from quorate.programs._local_steps.planner import IN_GROUP, WITH_SERVER, Link, Workers, forecast_rounds, plan_rounds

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
