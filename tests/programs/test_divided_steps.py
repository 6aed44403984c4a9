"""The rule and the planner for steps that the workers divide."""

from __future__ import annotations

from math import sqrt

import pytest

from quorate.programs.local_steps.planner import IN_GROUP, Link, Workers, forecast_gain, plan_rounds
from quorate.programs.scaling import rule
from quorate.programs.scaling.lateness import Effort
from quorate.programs.scaling.rounds import Rounds
from quorate.training.division import Pieces

EIGHT = Pieces(8, 1, 8, micro_batches=8)


def decide(correlation, **conditions):
    conditions = rule.Conditions(Rounds(2), (Effort(),) * 8, steps=999, **conditions)
    return rule.decide(rule.State(correlation), conditions)


def test_a_gradient_without_noise_needs_no_more_than_a_part_of_the_batch():
    decision = decide(1.0, parts=8)
    assert (decision.gain, decision.boost) == (1, 1)
    assert decide(1.0, parts=8, normalises=True).boost == pytest.approx(1 / sqrt(8))


def test_pure_noise_follows_the_linear_and_the_square_root_rule():
    small = decide(0.0).gain
    assert decide(0.0, parts=4).gain == decide(0.0, parts=4).boost == pytest.approx(small / 4)
    assert decide(0.0, parts=4, normalises=True).boost == pytest.approx(small / 2)


def test_steps_count_by_the_progress_that_the_noise_scale_gives_them():
    # McCandlish et al.: a batch B makes 1 / (1 + noise scale / B) of the greatest progress.
    progress = [1 / (1 + 90 / batch) for batch in (10, 40)]
    assert rule.count_small_steps(progress[0], 4) == pytest.approx(progress[1] / progress[0])


def plan(bits, pieces=EIGHT, size=8, **fields):
    workers = Workers(size, 1.0, True, adaptive_rate=True, has_clock=True, pieces=pieces, **fields)
    forecast = plan_rounds([Link(0.0, 4 / bits, 0.0, 0.0)], workers, IN_GROUP)
    return forecast, forecast_gain(workers.divide(forecast.parts), forecast.rounds.age)


@pytest.mark.parametrize("bits", [0.1, 1, 4, 32, 320])
def test_a_divided_step_stays_worth_nearly_the_one_that_the_clock_counts(bits):
    assert plan(bits)[1] >= 0.9


def test_a_faster_link_allows_more_parts():
    parts = [plan(bits)[0].parts for bits in (0.1, 4, 32)]
    assert parts == sorted(parts)
    assert parts[1:] == [4, 8]


def test_workers_and_the_users_limit_bound_the_parts():
    assert plan(320, size=3)[0].parts == pytest.approx(8 / 3)
    assert plan(320, most_parts=2)[0].parts == 2


def test_a_step_whose_time_stays_is_not_divided():
    assert plan(320, Pieces(64, 1, 64, fixed_share=0.95))[0].parts == 1


def test_a_fixed_division_waits_for_a_slow_link():
    forecast, gain = plan(4, EIGHT.fix(8))
    assert (forecast.parts, forecast.rounds.interval) == (8, 1)
    assert forecast.seconds > 1 / 8
    assert gain >= 0.9


def test_a_node_divides_first():
    pieces = Pieces(8, 1, 2, joined=4, micro_batches=8)
    assert pieces.list_parts(2) == [1, 2]
    assert [pieces.count_own(parts) for parts in (1, 2)] == [2, 1]
