from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.exchange.redundancy_codes.common import roots_of_unity

SHAPES = [(3, 1), (4, 1), (9, 1), (9, 4), (10, 3), (15, 2), (16, 5), (21, 5), (45, 1), (45, 3), (45, 5), (45, 8)]


def kinds(n):
    return (True, False) if n % 2 else (False,)


circles = pytest.mark.parametrize(("n", "s", "real"), [(n, s, real) for n, s in SHAPES for real in kinds(n)])


def waves(n, frequencies):
    """Return the columns exp(2 pi i k q / n), k in 0 .. n - 1, of some frequencies q."""
    turns = torch.arange(n, dtype=torch.float64)[:, None] * torch.tensor(frequencies, dtype=torch.float64)
    return torch.polar(torch.ones_like(turns), 2 * math.pi / n * turns)


@pytest.mark.slow
@circles
def test_weights_are_the_unique_solution_that_is_zero_where_a_batch_is_not_computed(n, s, real):
    weights, held_by = roots_of_unity.weights(n, s, real), roots_of_unity.holders(n, s)
    first = -(n - 2 * s - 1) // 2 if real else 0
    span = waves(n, list(range(first, first + n - 2 * s)))
    for batch in range(n):
        others = [rank for rank in range(n) if rank not in held_by[batch]]
        assert torch.equal(weights[others, batch], torch.zeros(len(others), dtype=weights.dtype))
        solved = torch.linalg.lstsq(
            torch.cat([span[others], span.sum(0, keepdim=True)]),
            torch.cat([torch.zeros(len(others), 1), torch.ones(1, 1)]).to(span.dtype),
        ).solution
        torch.testing.assert_close(weights[:, batch].to(span.dtype), (span @ solved)[:, 0], rtol=1e-6, atol=1e-7)


@pytest.mark.integration
@circles
def test_weights_are_small_and_sum_to_one(n, s, real):
    weights = roots_of_unity.weights(n, s, real)
    ones = torch.ones(n, dtype=weights.dtype)
    torch.testing.assert_close(weights.sum(0), ones)
    torch.testing.assert_close(weights.sum(1), ones)
    assert weights.abs().max() < 0.6
    if real:
        assert weights.min() >= 0


@pytest.mark.integration
def test_batches_on_neighbouring_nodes_would_make_large_weights(monkeypatch):
    monkeypatch.setattr(
        roots_of_unity, "holders", lambda n, s: [[(j + t) % n for t in range(2 * s + 1)] for j in range(n)]
    )
    assert roots_of_unity.weights.__wrapped__(45, 5, False).abs().max() > 1e3


@pytest.mark.slow
@circles
@settings(deadline=None, max_examples=10)
@given(data=st.data())
def test_parity_checks_are_zero_for_honest_results_and_detect_all_errors(n, s, real, data):
    excluded = data.draw(st.lists(st.integers(0, n - 1), max_size=s, unique=True), label="excluded")
    kept = [rank for rank in range(n) if rank not in excluded]
    weights, span = roots_of_unity.weights(n, s, real), roots_of_unity.basis(n, s, real)
    checks, moments = roots_of_unity.checks(span, kept), roots_of_unity.moments(n, s, real, kept)
    assert len(checks) == len(moments) == 2 * s - len(excluded)
    for rows in (checks, moments):
        assert (rows @ weights[kept].to(rows.dtype)).abs().max() < 1e-10 * max(1, rows.abs().max())
    eye = torch.eye(len(checks), dtype=checks.dtype)
    torch.testing.assert_close(checks @ checks.mH, eye)
    wrong = torch.randperm(len(kept), generator=torch.Generator().manual_seed(n))[: len(checks)]
    assert torch.linalg.matrix_rank(checks[:, wrong], rtol=1e-14) == len(checks)


@pytest.mark.integration
@circles
@settings(deadline=None, max_examples=10)
@given(data=st.data())
def test_the_mean_of_all_follows_from_the_remaining_results(n, s, real, data):
    excluded = data.draw(st.lists(st.integers(0, n - 1), max_size=s, unique=True), label="excluded")
    kept = [rank for rank in range(n) if rank not in excluded]
    weights, span = roots_of_unity.weights(n, s, real), roots_of_unity.basis(n, s, real)
    weights_of_mean = roots_of_unity.combination(span, kept, torch.full((n,), 1 / n, dtype=torch.float64))
    assert (weights_of_mean @ weights[kept] - 1 / n).abs().max() < 1e-9


@circles
def test_moments_are_powers_of_the_nodes(n, s, real):
    kept = list(range(s, n))
    moments, node = roots_of_unity.moments(n, s, real, kept), roots_of_unity.nodes(n)[kept]
    for row in range(1, s):
        torch.testing.assert_close(moments[row], moments[0] * node**-row, rtol=1e-8, atol=1e-10)
    assert moments[0].abs().min() > 1e-9 if s else True
