from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.exchange.aggregators.dnc import dnc
from tests.tiny import randn


@pytest.mark.integration
@given(n=st.integers(3, 9), largest_f=st.integers(0, 4), seed=st.integers(0, 9999))
@settings(deadline=None, max_examples=25)
def test_agrees_with_the_definition(n, largest_f, seed):
    f = min(largest_f, (n - 1) // 2)
    updates = randn(n, 4, seed=seed, dtype=torch.float64)
    left = list(range(n))
    for _ in range(f):
        centered = updates[left] - updates[left].mean(dim=0)
        direction = torch.linalg.svd(centered, full_matrices=False).Vh[0]
        left.pop(int((centered @ direction).abs().argmax()))
    torch.testing.assert_close(dnc(updates, f=f), updates[left].mean(dim=0))


def test_forgeries_in_two_directions_do_not_protect_each_other():
    updates = randn(7, 5, dtype=torch.float64)
    updates[0, 0], updates[1, 1] = 1000.0, 900.0
    torch.testing.assert_close(dnc(updates, f=2), updates[2:].mean(dim=0))
