from __future__ import annotations

import math

import pytest
import torch

from quorate.exchange.topologies.directed_exponential import directed_exponential
from quorate.exchange.topology_spectrum import spectral_gap
from tests.exchange.topologies.matrices import mixing_matrix

POWERS = [1, 2, 4, 8, 16, 32]


@pytest.mark.parametrize("size", [*range(1, 18), 33])
def test_agrees_with_the_definition(size):
    links = torch.tensor(
        [[float(i == j or (i - j) % size in POWERS) for j in range(size)] for i in range(size)], dtype=torch.float64
    )
    torch.testing.assert_close(mixing_matrix(directed_exponential, size), links / links.sum(dim=1, keepdim=True))


@pytest.mark.parametrize("size", [2, 4, 6, 10, 16, 64, 100, 600])
def test_the_spectral_gap_is_as_proved_for_even_numbers(size):
    expected = 2 / (1 + math.ceil(math.log2(size)))
    assert spectral_gap(directed_exponential, size) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize("size", [3, 5, 9, 33, 101])
def test_the_spectral_gap_is_larger_for_odd_numbers(size):
    assert spectral_gap(directed_exponential, size) > 2 / (1 + math.ceil(math.log2(size)))
