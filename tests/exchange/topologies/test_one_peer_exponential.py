from __future__ import annotations

import math

import pytest
import torch

from quorate.exchange.topologies.one_peer_exponential import one_peer_exponential, steps_to_all
from quorate.exchange.topology_spectrum import spectral_gap
from tests.exchange.topologies.matrices import mixing_matrix


def period_product(size, start):
    product = torch.eye(size, dtype=torch.float64)
    for step in range(start, start + steps_to_all(size)):
        product = mixing_matrix(one_peer_exponential, size, step) @ product
    return product


@pytest.mark.parametrize("size", [1, 2, 3, 8, 11])
def test_agrees_with_the_definition(size):
    tau = max(1, math.ceil(math.log2(size)))
    assert steps_to_all(size) == tau
    for step in range(2 * tau + 1):
        expected = torch.eye(size, dtype=torch.float64) / 2
        for rank in range(size):
            expected[rank, (rank - 2 ** (step % tau)) % size] += 0.5
        assert torch.equal(mixing_matrix(one_peer_exponential, size, step), expected)


@pytest.mark.parametrize("size", [1, 2, 4, 16, 64])
@pytest.mark.parametrize("start", [0, 1, 5])
def test_powers_of_two_have_the_exact_mean_after_any_log2_steps(size, start):
    assert torch.equal(period_product(size, start), torch.full((size, size), 1 / size, dtype=torch.float64))
    assert spectral_gap(one_peer_exponential, size) == 1


@pytest.mark.parametrize("size", [3, 5, 6, 12, 100])
def test_contraction_matches_the_formula_for_other_sizes(size):
    tau = steps_to_all(size)
    factors = [
        abs(math.sin(math.pi * 2**tau * j / size) / (2**tau * math.sin(math.pi * j / size))) for j in range(1, size)
    ]
    away = period_product(size, 0) - 1 / size
    assert float(torch.linalg.matrix_norm(away, 2)) == pytest.approx(max(factors), abs=1e-12)
    assert spectral_gap(one_peer_exponential, size) == pytest.approx(1 - max(factors) ** (1 / tau), abs=1e-9)
