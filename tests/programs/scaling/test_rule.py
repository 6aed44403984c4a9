"""The factors with a clock, against the equations in the package's docstring."""

from __future__ import annotations

import pytest
import torch
from torch.nn.functional import normalize

from quorate.core.prng import Rand, StepContext
from quorate.exchange.codec_candidates import build_candidate
from quorate.exchange.codecs.common.properties import get_fidelity
from quorate.programs.scaling.lateness import Effort
from quorate.programs.scaling.measure import Measured, find_correlation
from quorate.programs.scaling.rounds import Rounds
from quorate.programs.scaling.rule import (
    Conditions,
    State,
    assume_boost,
    decide,
    decide_for_gradients,
    read_state,
    update,
    write_state,
)
from tests.programs.scaling.rounds import FOREVER, compute_gain, follow, with_clock


@pytest.mark.parametrize(("workers", "fragments", "interval"), [(2, 1, 1), (8, 2, 1), (8, 4, 3), (64, 2, 1)])
def test_the_factors_of_equal_workers_are_those_of_the_equations(workers, fragments, interval):
    conditions = with_clock(workers, fragments, interval, fidelity=0.58)
    age = fragments * interval / 2 + 1
    state = State()
    correlation = 1
    for step, agreement in enumerate([0.9, 0.01] + [1.1 / workers] * 20, 1):
        state = update(state, conditions, 0, Measured(agreement, 1.0), 0.0)
        latest = min(1, max(0, (workers * agreement - 1) / (workers - 1) / 0.58))
        correlation = 0.8 * correlation + 0.2 * latest
        risk = min(1, 1.5 * (correlation + 0.38 * age**0.5 / (step + 1) ** (1 / 3)))
        gain = compute_gain(risk, workers)
        found = decide(state, conditions._replace(steps=step))
        assert found[:4] == pytest.approx((gain, 1 + (1 - 0.9**step) / (age * gain), workers, risk))
    assert gain > 1.4


@pytest.mark.parametrize(("processes", "fragments"), [((4, 4), 2), ((2, 2, 2, 2), 16), ((4, 2, 1), 8)])
def test_the_factors_of_nodes_are_those_of_the_equations(processes, fragments):
    conditions = with_clock(len(processes), fragments, steps=124, processes=processes)
    age = 2 + (fragments / 2 + 1 - 2) * len(processes) / sum(processes)
    risk = 1.5 * (0.05 + 0.38 * age**0.5 / 5)
    found = decide(State(correlation=0.05), conditions)
    assert (found.boost, found.worth, found.risk) == pytest.approx(
        (compute_gain(risk, sum(processes)), sum(processes), risk)
    )


@pytest.mark.parametrize("correlation", [0.02, 0.3])
def test_the_means_of_nodes_show_the_correlation_of_their_processes(correlation):
    generator = torch.Generator().manual_seed(0)
    common, *noise = torch.randn(9, 100_000, generator=generator)
    changes = correlation**0.5 * common + (1 - correlation) ** 0.5 * torch.stack(noise)
    agreement = normalize(changes.view(2, 4, -1).mean(1)).mean(0).square().sum().item()
    assert find_correlation(agreement, 2, 1.0, processes=4) == pytest.approx(correlation, rel=0.05)


def test_the_gain_is_between_one_and_the_number_of_workers():
    assert decide(State(), with_clock(8)).boost == pytest.approx(1)
    assert decide(State(correlation=0), with_clock(8, steps=FOREVER)).boost == pytest.approx(8)
    assert decide(State(correlation=0), with_clock(1, steps=FOREVER)).boost == 1
    assert decide(State(correlation=0), with_clock(1000, steps=FOREVER)).boost == 32


def test_with_very_rare_averages_the_rate_rises_only_after_many_cycles():
    noise = State(correlation=0)
    assert decide(noise, with_clock(fragments=128, steps=26)).boost == pytest.approx(1)
    assert decide(noise, with_clock(fragments=128, steps=20 * 128)).boost > 2


def test_half_of_the_correlation_counts_for_steps_of_a_fixed_length():
    conditions = with_clock(steps=FOREVER, has_fixed_length=True)
    assert decide(State(correlation=0.6), conditions).risk == pytest.approx(1.5 * 0.3)


def test_a_late_worker_is_worth_less():
    conditions = with_clock(efforts=(Effort(), Effort(), Effort(0.5, lag=4)), steps=FOREVER)
    found = decide(State(correlation=0.25 / 1.5), conditions)
    assert (found.trust(4), found.worth, found.boost) == pytest.approx((0.5, 2.25, compute_gain(0.25, 2.25)))


@pytest.mark.parametrize(("lookahead", "ahead"), [(0, 1), (3, 3)])
def test_the_lookahead_counts_the_steps_of_one_machine_and_is_at_least_one(lookahead, ahead):
    conditions = with_clock(4, rounds=Rounds(2, 1, 1, lookahead), steps=FOREVER)
    assert decide(State(correlation=0), conditions).stretch == pytest.approx(1 + ahead / (2 * 4))


@pytest.mark.parametrize(("steps", "built_up"), [(0, 0), (1, 0.1), (2, 0.19)])
def test_the_first_steps_are_not_lengthened_by_the_whole_lookahead(steps, built_up):
    conditions = with_clock(4, rounds=Rounds(2, 1, 1, lookahead=1), steps=steps)
    assert decide(State(), conditions).stretch == pytest.approx(1 + built_up / 2)


def test_the_users_limit_holds():
    found = decide(State(correlation=0), with_clock(steps=FOREVER, max_gain=2.5))
    assert (found.boost, found.stretch) == pytest.approx((2.5, 1 + 1 / (2 * 2.5)))


def test_local_steps_on_different_data_have_no_gain():
    found = decide(State(correlation=0), with_clock(4, 2, 1, steps=FOREVER, skew=0.75))
    assert (found.boost, found.stretch) == pytest.approx((1, 1 + 1 / 2))


@pytest.mark.parametrize(("normalises", "boost"), [(False, 8), (True, 8**0.5)])
def test_averaged_gradients_earn_less_of_the_gain(normalises, boost):
    found = decide_for_gradients(State(correlation=0), with_clock(16, steps=FOREVER), normalises)
    assert found == pytest.approx((boost, 8))


@pytest.mark.parametrize(
    ("measured", "correlation"),
    [
        (Measured(0.7, 1.0), 0.4 + 0.2 * 0.6),
        (Measured(0.7, 1.0, workers=2), 0.4 + 0.2 * 0.4),
        (Measured(1.0, 1.0, workers=1.05), 0.5),  # one change says nothing
        (Measured(1.0, square=0.0), 0.5),
    ],
)
def test_the_correlation_of_some_changes_stands_for_all_workers(measured, correlation):
    assert follow(with_clock(4), [measured], State(correlation=0.5)).correlation == pytest.approx(correlation)


def stream_through(name, correlation):
    """Return the boost of eight workers whose steps have a correlation, measured on a codec's messages."""
    codec = build_candidate(name)
    codec = getattr(codec, "codec", codec)
    generator = torch.Generator().manual_seed(0)
    at = StepContext(0, 0, 1, Rand(0))
    conditions = with_clock(fidelity=get_fidelity(codec), steps=40)
    steps = torch.zeros(9, 1536)
    unsent = torch.zeros(8, 1536)
    measurements = []
    for _ in range(40):
        steps = 0.8 * steps + torch.randn(9, 1536, generator=generator)
        unsent += correlation**0.5 * steps[0] + (1 - correlation) ** 0.5 * steps[1:]
        head, side, _ = codec.encode(unsent.flatten().clone(), {}, at)
        sent = codec.decode(head, side, unsent.flatten(), at).view(8, -1)
        unsent -= sent
        measurements.append(Measured(float(normalize(sent).mean(0).square().sum()), 1.0))
    return decide(follow(conditions, measurements), conditions).boost


@pytest.mark.parametrize("codec", ["int2", "sparse_sign"])
@pytest.mark.parametrize("correlation", [0.1, 0.5, 0.999])
def test_a_codecs_error_does_not_raise_the_rate(codec, correlation):
    assert 0.7 < stream_through(codec, correlation) / stream_through("int8", correlation) < 1.08


@pytest.mark.parametrize(
    ("boost", "has_fixed_length"), [(0.5, False), (1, False), (1.7, False), (0.5, True), (6, True)]
)
def test_an_assumed_boost_is_not_exceeded_by_many_workers_in_a_long_run(boost, has_fixed_length):
    conditions = with_clock(1000, steps=FOREVER, has_fixed_length=has_fixed_length)
    assert decide(assume_boost(boost, conditions), conditions).boost == pytest.approx(boost, rel=1e-3)


def test_a_state_survives_a_checkpoint():
    conditions = with_clock(has_fixed_length=True)
    state = State()
    for number in range(6):
        state = update(state, conditions, number % 2, Measured(0.2, 10.0**number), 0.1)
    assert read_state(write_state(state, conditions)) == (state, True)


def test_the_state_of_release_0_7_loads_and_keeps_its_form_without_a_clock():
    # The agreement, the rounds, the ceiling and its hold, the rhythm, the fixed length, and two fragments' lengths.
    stored = torch.tensor([0.25, 9, 3, 7, 2, 1, 0, -1, 0.5, 0.01, 5, -2, 0.2, 0.01, 4], dtype=torch.float64)
    state, has_fixed_length = read_state(stored)
    assert state == (1, 0.25, 9, (3, 7), (2, 1), ((-1, 0.5, 0.01, 5), (-2, 0.2, 0.01, 4)))
    assert not has_fixed_length
    assert write_state(state, Conditions(Rounds(2))).equal(stored)
