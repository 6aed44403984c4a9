from __future__ import annotations

import random

import pytest
import torch

from quorate.programs._auto.drift import Drift, Limits
from quorate.programs._auto.script_links import list_good_links
from quorate.programs._local_steps.planner import IN_GROUP, Link, Workers, plan_rounds
from quorate.programs._local_steps.roster import Machine, plan_roster
from quorate.programs._local_steps.skew import find_skew


def plan(machines, bits=4.0):
    size = len(machines)
    link = Link(0.02, 2 * (size - 1) / size * 2.125 / bits, 0.0, 0.0)
    return plan_roster(machines, [link], Workers(size, 1.0, adaptive_rate=True, has_clock=True), IN_GROUP)


def test_nearly_equal_machines_all_lead():
    assert not plan([Machine(1 + each / 50, 1 + each / 20) for each in range(8)]).followers


def test_a_slow_machine_follows_at_its_own_speed():
    roster = plan([Machine(4.0)] + [Machine(1.0)] * 7)
    assert roster.followers == {0: (0.25, 4.5)}
    assert roster.forecast.seconds == 1


def test_a_thin_link_carries_what_its_follower_gets():
    roster = plan([Machine(1.0)] * 7 + [Machine(1.0, 10.0)])
    assert list(roster.followers) == [7]
    assert roster.forecast.rounds.cycle == 2
    assert 0.25 < 2.125 / (roster.spacing * 2) < 0.4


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
