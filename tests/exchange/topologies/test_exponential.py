from __future__ import annotations

import math

import pytest
import torch

from quorate.exchange.topologies.exponential import exponential
from quorate.exchange.topology_spectrum import spectral_gap
from tests.exchange.topologies.matrices import mixing_matrix

POWERS = [1, 2, 4, 8, 16, 32]


@pytest.mark.parametrize("size", [*range(1, 18), 33])
def test_agrees_with_the_definition(size):
    links = torch.tensor(
        [
            [float(i == j or (i - j) % size in POWERS or (j - i) % size in POWERS) for j in range(size)]
            for i in range(size)
        ],
        dtype=torch.float64,
    )
    torch.testing.assert_close(mixing_matrix(exponential, size), links / links.sum(dim=1, keepdim=True))


@pytest.mark.parametrize("size", [5, 16, 33, 64, 100])
def test_the_spectrum_is_that_of_a_circulant(size):
    offsets = {0} | {sign * hop % size for hop in [*POWERS, 64] if hop < size for sign in (1, -1)}
    values = [
        sum(math.cos(2 * math.pi * k * offset / size) for offset in offsets) / len(offsets) for k in range(1, size)
    ]
    assert spectral_gap(exponential, size) == pytest.approx(1 - max(map(abs, values)), abs=1e-12)
