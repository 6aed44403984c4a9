from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.attacks.min_max import MinMax
from quorate.attacks.min_sum import EXAMPLES, MinSum
from tests.attacks.lab import one


@pytest.mark.integration
@given(n=st.integers(4, 10), seed=st.integers(0, 999), attack=st.sampled_from(EXAMPLES))
@settings(deadline=None, max_examples=25)
def test_reaches_the_largest_sum_of_squared_distances_exactly(n, seed, attack):
    view = one(n, 1, 6, seed=seed)
    most = torch.cdist(view.known, view.known).square().sum(dim=1).max()
    found = (view.known - attack.forge(view)).square().sum()
    assert float(found) == pytest.approx(float(most), rel=1e-6)


def test_moves_less_than_min_max():
    view = one(12, 2, 30)
    center = view.known.mean(dim=0)
    assert (MinSum().forge(view) - center).norm() < (MinMax().forge(view) - center).norm()
