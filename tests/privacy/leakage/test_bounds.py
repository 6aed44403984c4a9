from __future__ import annotations

from math import exp, inf, log, tanh

import pytest
import torch

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.privacy.leakage.bounds import (
    area_of_privacy,
    attack_and_bounds,
    best_limit,
    del_grosso_bound,
    gap_bound,
    information_of_noise,
    information_of_targets,
    leverage,
    record_level_privacy,
    success_of_information,
    success_of_privacy,
    threshold_attack,
    true_positive_rate_of_privacy,
)


def regression_losses(seed, trials=2000):
    """Return squared errors of a target that the regression was fitted to, those of a new one, and its information."""
    rand = Rand(seed)
    generator = rand.generator()
    d = int(torch.randint(1, 8, (), generator=generator))
    n = d + int(torch.randint(1, 12, (), generator=generator))
    x = torch.randn(n, d, generator=generator, dtype=torch.float64)
    noise = torch.randn(trials, n, generator=generator, dtype=torch.float64) * torch.rand((), generator=generator).exp()
    errors = noise @ torch.linalg.pinv(x).T @ x[0]  # of the prediction for record 0
    fresh = noise[torch.randperm(trials, generator=generator), 0]
    return (noise[:, 0] - errors).square(), (fresh - errors).square(), float(information_of_targets(x)[0])


@pytest.mark.integration
@pytest.mark.parametrize("first", range(0, 100, 25))
def test_the_measured_attack_lies_between_the_bounds_in_100_random_settings(first):
    for seed in range(first, first + 25):
        members, others, information = regression_losses(seed)
        weak, strong, attack, upper = attack_and_bounds(members, others, information=information)
        assert 0.5 <= weak.value <= strong.value <= attack.value + 1e-12
        assert attack.low <= upper.value


def test_bounds_equal_chance_if_non_members_have_lower_losses():
    weak, strong, attack = attack_and_bounds(torch.tensor([1.0, 2.0]), torch.tensor([0.5, 0.7]), limit=2.0)
    assert weak.value == strong.value == attack.value == 0.5


@pytest.mark.integration
def test_some_threshold_reaches_the_gap_bound_for_every_limit():
    for seed in range(40):
        generator = Rand(seed).generator()
        members, others = torch.rand(17, generator=generator) ** 2, torch.rand(13, generator=generator)
        _, attack = threshold_attack(members, others)
        limits = torch.cat([members, others, torch.rand(9, generator=generator)]).tolist()
        best = gap_bound(members, others, best_limit(members, others))
        assert best <= attack + 1e-12
        assert max(gap_bound(members, others, limit) for limit in limits) <= best + 1e-12


def test_the_excess_over_guessing_is_twice_that_of_del_grosso():
    members, others = torch.tensor([0.0, 0.2]), torch.tensor([0.4, 1.0])
    assert del_grosso_bound(members, others, 2.0) == pytest.approx(0.5 + 0.6 / 8)
    assert gap_bound(members, others, 2.0) == pytest.approx(0.5 + 0.6 / 4)
    assert threshold_attack(members, others) == (pytest.approx(0.2), 1.0)


def test_the_leverage_meter_equals_the_analytic_value():
    """Of a regression line: 1 / n + (x - mean)^2 / sum of squares."""
    for seed in range(20):
        x = torch.randn(30, generator=Rand(seed).generator(), dtype=torch.float64) * 10 ** (seed % 5 - 2) + seed
        expected = 1 / 30 + (x - x.mean()).square() / (x - x.mean()).square().sum()
        design = torch.stack([torch.ones_like(x), x], dim=1)
        torch.testing.assert_close(leverage(design), expected, atol=1e-9, rtol=0)
        found = information_of_targets(design)
        torch.testing.assert_close(found, -(1 - expected).log() / 2, atol=1e-9, rtol=0)


def test_the_leverage_meter_equals_the_information_of_gaussian_solutions():
    """I = (log det of the solution's covariance - log det of that given the target) / 2."""
    x = torch.randn(9, 3, generator=Rand(0).generator(), dtype=torch.float64)
    inverse = (x.T @ x).inverse()
    given = [inverse - inverse @ torch.outer(row, row) @ inverse for row in x]
    expected = torch.stack([(inverse.logdet() - each.logdet()) / 2 for each in given])
    torch.testing.assert_close(information_of_targets(x), expected, atol=1e-9, rtol=0)


def test_a_solution_through_all_targets_reveals_them():
    x = torch.eye(3)
    assert information_of_targets(x).tolist() == [inf] * 3
    assert leverage(torch.cat([x, x], dim=1)).sum() == pytest.approx(3)
    assert success_of_information(inf) == 1


def test_randomised_response_attains_the_bounds_of_differential_privacy():
    for epsilon in (0.1, 1.0, 5.0):
        truth = exp(epsilon) / (1 + exp(epsilon))
        assert success_of_privacy(epsilon) == pytest.approx(truth)
        assert true_positive_rate_of_privacy(epsilon, 0.0, 1 - truth) == pytest.approx(truth)
        assert success_of_information(epsilon * tanh(epsilon / 2)) >= truth  # its Kullback-Leibler divergence
    assert success_of_privacy(0.0, 0.2) == pytest.approx(0.6)
    assert success_of_privacy(1000.0) == true_positive_rate_of_privacy(1000.0, 0.0, 0.01) == 1


def test_noise_limits_information():
    assert information_of_noise(1.0, 1.0, 1) == pytest.approx(log(2) / 2)
    assert information_of_noise(1.0, 0.5, 10**6, releases=3) == pytest.approx(3 * 2.0, rel=1e-4)
    assert information_of_noise(1.0, 0.0, 5) == inf


def test_input_out_of_range_is_refused():
    with pytest.raises(DataError, match="not negative; got -1"):
        threshold_attack(torch.tensor([-1.0]), torch.tensor([1.0]))
    with pytest.raises(RecipeError, match="epsilon must not be negative"):
        success_of_privacy(-1.0)
    with pytest.raises(DataError, match="design matrix"):
        leverage(torch.zeros(3))


@pytest.mark.parametrize(("epsilon", "delta"), [(0.0, 0.0), (0.0, 0.1), (1.0, 0.0), (2.0, 0.05), (30.0, 1e-5)])
def test_the_largest_area_is_that_below_the_highest_true_positive_rates(epsilon, delta):
    rates = torch.linspace(0, 1, 4001, dtype=torch.float64)
    heights = [true_positive_rate_of_privacy(epsilon, delta, rate) for rate in rates.tolist()]
    expected = float(torch.trapezoid(torch.tensor(heights, dtype=torch.float64), rates))
    assert area_of_privacy(epsilon, delta) == pytest.approx(expected, abs=1e-3)


def test_record_level_privacy_is_group_privacy_of_size_two():
    epsilon, delta = record_level_privacy(0.5, 0.01)
    rate = 0.1
    once = exp(0.5) * rate + 0.01
    assert exp(epsilon) * rate + delta == pytest.approx(exp(0.5) * once + 0.01)
    assert record_level_privacy(800.0, 0.01)[1] == 1
