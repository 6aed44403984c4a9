from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.exchange.aggregators.caf import caf
from tests.tiny import randn


def slow_caf(updates, f):
    """Filter by the covariance itself, a matrix of the updates' length."""
    n = len(updates)
    weights, best, least = torch.ones(n, dtype=torch.float64), updates.mean(dim=0), torch.inf
    while True:
        mean = weights @ updates / weights.sum()
        centered = updates - mean
        values, vectors = torch.linalg.eigh(centered.T * weights @ centered / weights.sum())
        if values[-1] < least:
            best, least = mean, values[-1]
        deviations = (centered @ vectors[:, -1]).square() * (weights > 0)
        weights = weights * (1 - deviations / deviations.max())
        if weights.sum() <= n - 2 * f:
            return best


def test_an_excluded_update_does_not_stall_the_filter():
    updates = randn(9, 3, dtype=torch.float64)
    updates[0] *= 1e6
    torch.testing.assert_close(caf(updates, f=4), slow_caf(updates, 4), rtol=1e-5, atol=1e-5)


@pytest.mark.integration
@given(n=st.integers(3, 12), largest_f=st.integers(0, 4), d=st.integers(2, 6), seed=st.integers(0, 9999))
@settings(deadline=None, max_examples=50)
def test_agrees_with_the_definition(n, largest_f, d, seed):
    """The tolerance grows with the steps: each divides by small differences."""
    f = min(largest_f, (n - 1) // 2)
    updates = randn(n, d, seed=seed, dtype=torch.float64)
    torch.testing.assert_close(caf(updates, f=f), slow_caf(updates, f), rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("scale", [3.0, 100.0, 1e10, 1e38])
def test_colluders_lose_their_weight(scale):
    updates = randn(15, 400)
    updates[:4] = scale * randn(1, 400, seed=9)
    honest = updates[4:].mean(dim=0)
    assert (caf(updates, f=4) - honest).norm() < 0.3 * updates[4:].norm(dim=1).mean()


def test_with_f_of_0_it_is_the_mean():
    updates = randn(9, 5, dtype=torch.float64)
    torch.testing.assert_close(caf(updates, f=0), updates.mean(dim=0))
    assert caf(updates[:1], f=0).tolist() == updates[0].tolist()
    assert torch.equal(caf(torch.ones(5, 3), f=2), torch.ones(3))
