from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.attacks.min_max import EXAMPLES, MinMax
from tests.attacks.lab import one


@pytest.mark.integration
@given(n=st.integers(4, 10), seed=st.integers(0, 999), attack=st.sampled_from(EXAMPLES))
@settings(deadline=None, max_examples=25)
def test_reaches_the_largest_distance_of_honest_updates_exactly(n, seed, attack):
    view = one(n, 1, 6, seed=seed)
    forged = attack.forge(view)
    most = torch.cdist(view.known, view.known).max()
    assert float((view.known - forged).norm(dim=1).max()) == pytest.approx(float(most), rel=1e-6)


def test_moves_against_the_standard_deviation():
    view = one(9, 2, 6)
    away = view.known.mean(dim=0) - MinMax().forge(view)
    torch.testing.assert_close(away / away.norm(), view.known.std(dim=0) / view.known.std(dim=0).norm())
