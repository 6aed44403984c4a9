from __future__ import annotations

import pytest
import torch

from quorate.exchange.topologies.complete import complete
from quorate.exchange.topology_spectrum import spectral_gap
from tests.exchange.topologies.matrices import mixing_matrix


@pytest.mark.parametrize("size", [1, 2, 5, 16])
def test_all_weights_are_one_over_n_and_the_gap_is_1(size):
    assert torch.equal(mixing_matrix(complete, size), torch.full((size, size), 1 / size, dtype=torch.float64))
    assert spectral_gap(complete, size) == 1
