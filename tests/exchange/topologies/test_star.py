from __future__ import annotations

import pytest
import torch

from quorate.exchange.topologies.star import star
from quorate.exchange.topology_spectrum import spectral_gap
from tests.exchange.topologies.matrices import mixing_matrix


@pytest.mark.parametrize("size", [1, 2, 3, 9])
def test_agrees_with_the_definition(size):
    expected = torch.diag(torch.full((size,), 1 - 1 / size, dtype=torch.float64))
    expected[0, :] = expected[:, 0] = 1 / size
    torch.testing.assert_close(mixing_matrix(star, size), expected, rtol=0, atol=1e-15)


@pytest.mark.parametrize("size", [2, 3, 9, 100])
def test_the_spectral_gap_is_one_over_n(size):
    """A vector over the leaves whose sum is 0 is multiplied by 1 - 1 / n."""
    assert spectral_gap(star, size) == pytest.approx(1 / size if size > 2 else 1, abs=1e-12)
