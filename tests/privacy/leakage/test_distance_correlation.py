from __future__ import annotations

import pytest
import torch

from quorate.core.prng import Rand
from quorate.privacy.leakage.distance_correlation import dependence
from tests.tiny import randn


def test_a_dependence_without_correlation_is_significant():
    x = randn(64, 5)
    found = dependence(x, x.square(), Rand(0))
    assert found.p_value == 1 / 200
    assert found.distance_correlation > 0.05


@pytest.mark.integration
def test_p_values_of_independent_samples_are_uniform():
    values = [
        dependence(randn(16, 20, seed=seed), randn(16, 30, seed=1000 + seed), Rand(seed), permutations=99).p_value
        for seed in range(100)
    ]
    assert 0.4 < sum(values) / 100 < 0.6
    assert sum(value <= 0.1 for value in values) <= 20


def test_constant_activations_reveal_nothing():
    assert dependence(randn(16, 3), torch.ones(16, 4), Rand(0)) == (0, 1)
