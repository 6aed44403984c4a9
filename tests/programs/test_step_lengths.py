from __future__ import annotations

import pytest
import torch
from torch.nn.functional import normalize

from quorate.core.prng import Rand, StepContext
from quorate.exchange.codec_candidates import build_candidate
from quorate.exchange.codecs._properties import get_fidelity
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
