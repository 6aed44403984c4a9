from __future__ import annotations

import pytest
import torch
from torch.nn.functional import normalize

from quorate.core.prng import Rand, StepContext
from quorate.exchange.codec_candidates import build_candidate
from quorate.exchange.codecs._properties import get_fidelity
from quorate.loops.script._clock import find_gain
from quorate.programs._local_steps.planner import IN_GROUP, WITH_SERVER, Link, Workers, plan_rounds
from quorate.programs._local_steps.step_lengths import Effort, Measured, RateControl, find_clock_boost, find_trust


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


def stream_through(name, correlation):
    """Return the boost of eight workers whose steps have a correlation, measured on a codec's messages."""
    codec = build_candidate(name)
    codec = getattr(codec, "codec", codec)
    generator = torch.Generator().manual_seed(0)
    at = StepContext(0, 0, 1, Rand(0))
    control = follow_clock(1.0, 0)
    control.fidelity = get_fidelity(codec)
    steps = torch.zeros(9, 1536)
    unsent = torch.zeros(8, 1536)
    for _ in range(40):
        steps = 0.8 * steps + torch.randn(9, 1536, generator=generator)
        unsent += correlation**0.5 * steps[0] + (1 - correlation) ** 0.5 * steps[1:]
        head, side, _ = codec.encode(unsent.flatten().clone(), {}, at)
        sent = codec.decode(head, side, unsent.flatten(), at).view(8, -1)
        unsent -= sent
        control.add_round(0, Measured(float(normalize(sent).mean(0).square().sum()), 1.0), 0.0)
    return control.boost


@pytest.mark.parametrize("codec", ["int2", "sparse_sign"])
@pytest.mark.parametrize("correlation", [0.1, 0.5, 0.999])
def test_a_codecs_error_does_not_raise_the_rate(codec, correlation):
    assert 0.7 < stream_through(codec, correlation) / stream_through("int8", correlation) < 1.08


def test_late_workers_count_as_far_as_changes_are_noise_and_are_named_if_they_add_nothing():
    found = []
    for agreement in (0.5, 0.9):
        control = RateControl()
        control.efforts = [Effort(), Effort(0.5, lag=4), Effort(), Effort(0.5, lag=4)]
        for _ in range(50):
            control.add_round(0, Measured(agreement, 1.0, workers=2), 0.0)
        found.append((control.worth, control.list_spare_workers()))
    assert found == [(pytest.approx(3, abs=0.05), []), (pytest.approx(2, abs=0.05), [1, 3])]


def test_only_the_part_of_a_difference_that_does_not_last_is_noise():
    control = follow_clock(1 / 8, 50)
    boosts = []
    for control.skew in (0.0, 0.25, 0.98, 1.0):
        boosts.append(control.boost)
    assert boosts[0] > boosts[1] == 1.4 > boosts[2] > boosts[3] == 1
    assert control.stretch < 0.25


def test_with_very_rare_averages_the_rate_rises_only_after_many_cycles():
    assert follow_clock(1 / 8, 128, fragments=128).boost < 1.2
    assert follow_clock(1 / 8, 20 * 128, fragments=128).boost > 3


def make_control(efforts, agreement, fragments=2, interval=1, has_fixed_length=False):
    """Return the control of workers with a clock, which begins with an agreement."""
    control = RateControl()
    control.efforts = efforts
    control.has_fixed_length = has_fixed_length
    control.set_rounds(fragments, interval, 1, 0.0)
    control.assume_boost(1 / agreement)
    return control


def test_the_agreements_of_buckets_count_by_their_squared_lengths():
    assert Measured.add_up([torch.tensor([1.0, 2.0]), torch.tensor([2.0, 6.0])], 3) == (3 / 8, 8, 3)
    for square in (0.0, torch.inf, torch.nan):
        assert Measured.add_up([torch.tensor([1.0, square])], 3) == (1, 0, 3)


def test_trust_falls_with_the_square_of_the_lag():
    # With the least correlation of 0.015, a lag of 4 steps halves it.
    assert [find_trust(0.085, lag) for lag in (0, 4, 12)] == pytest.approx([1, 1 / 2, 1 / 10])


def test_fresh_independent_changes_bear_nearly_their_sum():
    boosts = [find_clock_boost(0.0, workers, 1.5) for workers in (0.5, 1, 2, 4, 8, 64)]
    assert boosts == pytest.approx([1, 1, 2, 4**0.98, 8**0.96, 64**0.96])


def test_correlated_changes_have_a_lower_power():
    # The agreement is 1/2, which is half the noise of four workers.
    assert find_clock_boost(1 / 3, 4, 2) == pytest.approx(2 ** (0.84 + 0.14 / 2**3))


def test_the_power_falls_with_the_age_and_recovers_in_a_long_run():
    stale = 0.55 + (0.98 - 0.55) / 4
    boosts = [find_clock_boost(0.0, 4, 8, steps) for steps in (0, 500, 5000)]
    assert boosts == pytest.approx([4**stale, 4 ** (stale + 0.075), 4 ** (stale + 0.15)])
    assert find_clock_boost(0.0, 4, 20, 500) == pytest.approx(4 ** (0.55 + 0.043 + 0.06 * 2.8 * 500 / 2000))
    assert find_clock_boost(0.0, 1.5, 4) == pytest.approx(1.5 ** (0.55 + 0.45 / 2))
    assert find_clock_boost(0.0, 4, 2, 1000) == pytest.approx(4)


def test_unequal_workers_have_the_boost_of_their_worth():
    control = make_control([Effort(), Effort(), Effort(0.5, lag=2)], agreement=0.185 + 0.815 / 2.5)
    assert control.trust(2) == pytest.approx(0.5)
    assert control.worth == pytest.approx(2.25)
    assert control.boost == pytest.approx(find_clock_boost(0.185, 2.25, 2))
    control.has_fixed_length = True
    assert control.boost == pytest.approx((0.185 + 0.815 / 2.25) ** -0.5)


def test_a_single_worker_has_no_boost_and_no_noise():
    control = make_control([Effort()], agreement=0.25)
    assert control.boost == 1
    assert control.trust(2) == find_trust(1.0, 2)


def test_an_assumed_boost_is_kept_up_to_the_limit():
    for assumed, boost in ((0.5, 0.5), (1.7, 1.7), (3.0, 2.0)):
        control = RateControl(largest=2.0)
        control.assume_boost(assumed)
        assert control.boost == pytest.approx(boost)


def test_old_changes_reach_their_boost_cycle_by_cycle():
    control = make_control([Effort()] * 4, agreement=0.25, fragments=2, interval=33)
    for _ in range(4):
        control.add_round(0, Measured(0.25, 1.0), 0.0)
    # An age of 34 steps needs (34 - 24) / 2.5 = 4 cycles, of which 2 have passed.
    assert control.boost == pytest.approx(find_clock_boost(0.0, 4, 34, 4 * 33) ** (3 / 5))


@pytest.mark.parametrize(("efforts", "memory"), [([], 0.95), ([Effort()] * 4, 0.8)])
def test_the_agreement_is_a_moving_average_over_steps(efforts, memory):
    control = make_control(efforts, agreement=1.0, interval=3, has_fixed_length=True)
    for agreement in [1.0] * 8 + [0.4]:
        control.add_round(0, Measured(agreement, 1.0), 0.0)
    control.add_round(0, Measured(1.0, square=0.0), 0.0)
    assert control.boost**-2 == pytest.approx(0.4 + 0.6 * memory**3)


@pytest.mark.parametrize(
    ("measured", "fidelity", "correlation"),
    [
        (Measured(0.7, 1.0, workers=2), None, 0.4),
        (Measured(0.3, 1.0, workers=2), None, 0.0),
        (Measured(0.7, 1.0), None, 0.6),
        (Measured(0.7, 1.0, workers=2), 0.5, 0.8 * (0.58 + 0.42 * 0.8**8)),
        (Measured(0.7, 1.0, workers=2), 0.3, 1.0),
        (Measured(1.0, 1.0, workers=1.05), None, 1 / 3),  # as before the round
    ],
)
def test_the_correlation_of_some_decoded_changes_stands_for_all_workers(measured, fidelity, correlation):
    control = make_control([Effort()] * 4, agreement=0.5, has_fixed_length=True)
    control.fidelity = fidelity
    control.add_round(0, measured, 0.0)
    agreement = correlation + (1 - correlation) / 4
    assert control.boost**-2 == pytest.approx((0.5 + agreement) / 2)  # the first round counts half


def test_different_data_shorten_local_steps_only_in_short_cycles():
    for fragments, interval, shortening in ((2, 1, 0.15), (1, 2, 0.15), (3, 1, 1), (2, 2, 1)):
        control = make_control([Effort()] * 4, 0.4, fragments, interval, has_fixed_length=True)
        control.skew = 0.75
        assert control.stretch == pytest.approx(1.05 * shortening)
        assert control.boost**-2 == pytest.approx(0.4 / (0.4 + 0.25 * 0.6))


def test_local_steps_without_a_clock_get_only_a_part_of_a_large_boost():
    control = RateControl()
    control.set_rounds(2, 1, 1, lookahead=1.0)
    control.assume_boost(4.0)
    assert control.boost * control.stretch == pytest.approx(1.5 * 10 / 2**2)


@pytest.mark.parametrize("skew", [0.0, 0.5])
def test_an_explosion_halves_the_local_steps(skew):
    control = RateControl()
    control.set_rounds(1, 1, 1, lookahead=0.75)
    control.skew = skew
    before = control.boost * control.stretch
    for square in (1.0, 1.0, 1e6):
        control.add_round(0, Measured(1.0, square), 1.0)
    assert control.boost * control.stretch == pytest.approx(before / 2)


@pytest.mark.parametrize(
    ("speeds", "agreement", "spare"),
    [
        ([0.15, 1, 0.1, 1, 0.12], 0.01, [2, 4]),  # the boost is the root of the worth, of which 90.25 % must remain
        ([1] * 20 + [0.5, 0.4], 0.01, [21]),
        ([1, 1, 1], 1.0, [1, 2]),
        ([1, 1, 1, 1], 0.6, [3]),  # three workers have an agreement of 0.64, and two of 0.73
    ],
)
def test_the_weakest_workers_are_spare_if_they_add_under_five_percent_and_have_the_same_data(speeds, agreement, spare):
    control = make_control([Effort(each) for each in speeds], agreement, has_fixed_length=True)
    assert control.list_spare_workers() == spare
    control.skew = 0.5
    assert control.list_spare_workers() == []
