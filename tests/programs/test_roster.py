from __future__ import annotations

import random

import pytest
import torch

from quorate.programs.auto_choice.drift import Drift, Limits
from quorate.programs.auto_choice.script_links import list_good_links
from quorate.programs.local_steps.planner import IN_GROUP, Link, Workers, forecast_boost, forecast_risk, plan_rounds
from quorate.programs.local_steps.roster import Machine, differ_clearly, plan_roster
from quorate.programs.local_steps.skew import find_skew
from quorate.programs.scaling.lateness import find_trust


def plan(machines, bits=4.0):
    size = len(machines)
    link = Link(0.02, 2 * (size - 1) / size * 2.125 / bits, 0.0, 0.0)
    return plan_roster(machines, [link], Workers(size, 1.0, adaptive_rate=True, has_clock=True), IN_GROUP)


def test_nearly_equal_machines_all_lead():
    assert not plan([Machine(1 + each / 50, 1 + each / 20) for each in range(8)]).followers


def test_a_slow_machine_follows_at_its_own_speed():
    roster = plan([Machine(4.0)] + [Machine(1.0)] * 7)
    assert roster.followers == {0: (0.25, 4.5)}  # its messages take longer than the three steps that it misses
    assert roster.forecast.seconds == 1


def test_a_thin_link_carries_what_its_follower_gets():
    roster = plan([Machine(1.0)] * 7 + [Machine(1.0, 10.0)])
    assert list(roster.followers) == [7]
    assert roster.forecast.rounds.cycle == 2
    assert 0.25 < 2.125 / (roster.spacing * 2) < 0.4


@pytest.mark.integration
def test_another_machine_costs_no_speed_by_forecast():
    draw = random.Random(0)
    for _ in range(50):
        machines = [Machine(4 ** draw.random(), 10 ** draw.random()) for _ in range(draw.randint(3, 8))]
        assert plan(machines).speed > 0.9 * plan(machines[1:]).speed


def test_many_workers_get_fragments_with_a_block_for_each():
    link = Link(0.0, 10.0, 0.0, 0.0, block=5.0)
    forecast = plan_rounds([link], Workers(64, 1.0, adaptive_rate=True, has_clock=True), IN_GROUP)
    assert (forecast.rounds.fragments, forecast.rounds.interval, forecast.seconds) == (2, 6, 1.0)


@pytest.mark.parametrize("direction", [0, 1])
def test_a_link_is_thin_if_either_direction_is(direction):
    seconds = torch.full((4, 4), 0.1)
    assert list_good_links(seconds) == [0, 1, 2, 3]
    seconds.select(direction, 2).fill_(1.0)
    assert list_good_links(seconds) == [0, 1, 3]


def test_momentum_and_small_differences_are_no_skew():
    assert find_skew(0.95**24, 0.9, 0.95, 24) == find_skew(0.9, 0.9, 0.99, 24) == find_skew(1, 0.1, 0.9, 24) == 0
    assert find_skew(0.5 + 0.5 * 0.9**24, 0.9, 0.9, 24) == pytest.approx(0.5)


def test_two_workers_need_more_measurements_of_a_skew_than_eight():
    assert Limits().weigh_skew(Drift(0.5), 8)[0].systematic == 0.5
    for measured, expected in (((0.5, 0.5, 0.5), [None, None, 0.5]), ((0.5, -0.2, 0.5), [None, 0.0, None])):
        limits = Limits()
        for skew, verdict in zip(measured, expected, strict=True):
            drift, limits = Limits.from_state(limits.state()).weigh_skew(Drift(skew), 2)
            assert drift.systematic == verdict


def plan_halves(machines, *links):
    """Return the roster for at most two fragments."""
    workers = Workers(len(machines), 99.0, adaptive_rate=True, has_clock=True)
    return plan_roster(machines, links, workers, IN_GROUP._replace(most_fragments=2))


def test_times_differ_clearly_beyond_a_ratio_and_ten_milliseconds():
    assert [differ_clearly(2.0, each) for each in (2.305, 2.315)] == [False, True]
    assert [differ_clearly(each, 2.0, ratio=3) for each in (6.005, 6.015)] == [False, True]


def test_the_slowest_leader_sets_the_times_and_the_thinnest_link_the_spacing():
    machines = [Machine(2.0), Machine(1.9, 30.0), Machine(1.9, 1.1), Machine(50.0), Machine(2.0)]
    # A message takes a second. Each of five workers sends 8/5 of it, and each of three 4/3.
    link = Link(0.1, 1.6, 0.0, 0.0, block=0.02, is_coarse=True)
    roster = plan_halves(machines, Link(0.1, 500.0, 0.0, 0.0), link)
    assert roster.leaders == (0, 2, 4)
    assert roster.forecast.link == pytest.approx(link._replace(transfer=1.1 * 4 / 3, block=0.02 * 1.1 * 2 / 4))
    assert roster.spacing == 9  # 1.15 * 30 s, in cycles of 4 s
    assert roster.list_efforts() == ((1, 0), (1, 18), (1, 0), (0.04, 24), (1, 0))
    risk = forecast_risk(2, is_coarse=True)
    worth = 3 + find_trust(risk, 18) + 0.04 * find_trust(risk, 24)
    assert roster.speed == pytest.approx(forecast_boost(worth, 2, is_coarse=True) / 2)


@pytest.mark.parametrize(("seconds", "spacing"), [(2.7, 7), (3.42, 18)])
def test_followers_get_the_room_that_is_left_on_a_leaders_link_or_a_tenth_of_it(seconds, spacing):
    # A leader's message takes these seconds of a cycle of 4 s, of which 4 / 1.15 s may be used. It has two followers.
    machines = [Machine(2.0, 2.0)] * 2 + [Machine(16.0, 2.0)] * 3
    roster = plan_halves(machines, Link(0.0, 1.6 * seconds / 2, 0.0, 0.0))
    assert (roster.leaders, roster.spacing) == ((0, 1), spacing)


def test_a_typical_follower_gets_the_model_once_for_each_of_its_steps():
    machines = [Machine(each) for each in (2.0, 2.0, 12.0, 21.0, 40.0, 80.0)]
    assert plan_halves(machines, Link(0.0, 0.0, 0.0, 0.0)).spacing == 5  # 21 s, in cycles of 4 s


def test_a_single_leader_needs_no_link_and_one_fragment():
    roster = plan_halves([Machine(8.0), Machine(1.0), Machine(8.0)], Link(0.5, 0.1, 0.0, 0.0, block=0.1))
    assert roster.forecast.link == Link(0.0, 0.0, 0.0, 0.0)
    assert roster.forecast.rounds.cycle == 1


def test_the_lag_grows_if_followers_make_more_steps_than_leaders():
    roster = plan_halves([Machine(1.0)] * 2 + [Machine(4.0)] * 18, Link(0.0, 0.0, 0.0, 0.0))
    assert set(roster.followers.values()) == {(0.25, 4.5 * 1.5)}  # the root of 4.5 steps for 2


def test_a_machine_follows_only_for_a_gain_of_six_percent():
    for seconds, follows in ((1.2, False), (1.3, True)):
        with_follower = forecast_boost(2 + find_trust(forecast_risk(), 4.5) / seconds, 2)
        gain = with_follower / (forecast_boost(3, 2) / seconds)
        assert gain > 1
        assert (gain > 1.06) == follows
        roster = plan_halves([Machine(1.0), Machine(1.0), Machine(seconds)], Link(0.0, 0.0, 0.0, 0.0))
        assert bool(roster.followers) == follows
        assert roster.spacing == 1


def test_a_chain_of_nearly_equal_machines_is_divided():
    roster = plan_halves([Machine(1.0)] * 6 + [Machine(1.1**each) for each in range(1, 9)], Link(0.0, 0.0, 0.0, 0.0))
    assert roster.leaders == tuple(range(7))


def test_there_is_no_roster_if_the_limits_allow_no_rounds():
    limits = IN_GROUP._replace(longest_cycle=0)
    assert plan_roster([Machine(1.0, 3.0), Machine(3.0)], [Link(0.0, 1.0, 0.0, 0.0)], Workers(2, 1.0), limits) is None
