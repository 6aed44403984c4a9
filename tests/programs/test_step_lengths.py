from __future__ import annotations

import pytest

from quorate.loops.script._clock import find_gain
from quorate.programs._local_steps.planner import IN_GROUP, WITH_SERVER, Link, Workers, plan_rounds
from quorate.programs._local_steps.step_lengths import Effort, Measured, RateControl


def add_rounds(control, lengths, rates):
    """Return the factors after rounds of four independent workers, whose changes have these lengths for each factor."""
    factors = []
    for length, rate in zip(lengths, rates, strict=True):
        control.add_round(0, Measured(0.25, (length * control.boost * control.stretch) ** 2), rate)
        factors.append(control.boost)
    return factors


def test_changes_that_grow_with_the_users_rate_are_no_instability():
    lengths = [1] * 100 + list(range(1, 11)) + [10] * 10
    assert min(add_rounds(RateControl(), lengths, lengths)[100:]) == pytest.approx(4**0.7, rel=0.02)
    assert min(add_rounds(RateControl(), lengths, [1] * len(lengths))[100:]) < 4**0.7 / 2 + 0.1


def test_the_mean_of_steps_with_a_fixed_length_is_as_long_as_one_also_after_resuming():
    control = RateControl()
    control.has_fixed_length = True
    add_rounds(control, [1] * 100, [1] * 100)
    resumed = RateControl()
    resumed.load_state(control.state())
    assert resumed.boost == control.boost == pytest.approx(2, rel=0.02)


def follow_clock(agreement, rounds, workers=8, fragments=2):
    control = RateControl()
    control.efforts = [Effort()] * workers
    control.set_rounds(fragments, 1, 1, 1.0)
    for _ in range(rounds):
        control.add_round(0, Measured(agreement, 1.0), 0.0)
    return control


def test_the_gain_approaches_that_of_adascale_only_in_long_noisy_runs_with_fresh_rounds():
    assert find_gain(follow_clock(1 / 8, 1000).boost, 8) == pytest.approx(8)
    assert 6.5 < follow_clock(1 / 8, 20).boost < 7.5
    assert follow_clock(1 / 8, 20, fragments=16).boost < 4.5
    assert follow_clock(1 / 1.7, 40, workers=2).boost == pytest.approx(1.7, rel=0.01)
    boost = follow_clock(1 / 4, 20).boost
    assert 2.5 < find_gain(boost, 8) < 0.9 * boost < 2.7


@pytest.mark.parametrize(("workers", "fragments"), [(8, 2), (8, 32), (64, 2)])
def test_a_clock_never_extrapolates_the_mean(workers, fragments):
    assert follow_clock(1 / workers, 50, workers, fragments).stretch >= 1


@pytest.mark.parametrize("limits", [IN_GROUP, WITH_SERVER])
@pytest.mark.parametrize(("size", "has_clock", "fragments"), [(8, True, 2), (8, False, 1), (2, True, 1)])
def test_many_workers_with_a_clock_keep_two_fragments_on_a_fast_link(limits, size, has_clock, fragments):
    workers = Workers(size, 1.0, adaptive_rate=True, has_clock=has_clock)
    assert plan_rounds([Link(0.001, 0.001, 0.0, 0.0)], workers, limits).rounds.fragments == fragments
