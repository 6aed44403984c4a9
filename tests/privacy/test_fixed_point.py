"""Fixed-point numbers: no sum overflows, and its error is that of the rounding."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RecipeError, RunError
from quorate.privacy.fixed_point import FixedPoint, MultiplePrecision, WideFixedPoint
from tests.tiny import randn


@settings(max_examples=50, deadline=None, derandomize=True)
@given(bits=st.sampled_from([8, 16, 32]), terms=st.integers(1, 15), seed=st.integers(0, 99), weight=st.floats(0, 1))
def test_a_sum_of_the_largest_values_does_not_overflow(bits, terms, seed, weight):
    encoding = FixedPoint(bits, 4.0, terms)
    generator = torch.Generator().manual_seed(seed) if seed % 2 else None
    x = torch.cat([torch.tensor([4.0, -4.0]), randn(20, seed=seed).clamp(-4, 4)])
    total = encoding.encode(x, weight, generator)
    for _ in range(terms - 1):
        total = total + encoding.encode(x, weight, generator)
    assert torch.allclose(
        encoding.decode(total), terms * weight * x.double(), atol=terms * 4.0 / encoding.levels + 1e-5
    )


def test_stochastic_rounding_is_unbiased():
    encoding, generator = FixedPoint(8, 1.0, 10), torch.Generator().manual_seed(0)
    mean = encoding.decode(encoding.encode(torch.full((100_000,), 0.123), 1.0, generator)).mean()
    assert mean == pytest.approx(0.123, abs=1e-3)


@pytest.mark.parametrize("value", [17.0, -17.0, torch.nan, torch.inf])
def test_what_is_out_of_range_is_refused(value):
    with pytest.raises(RunError, match="secure aggregation encodes up to 16"):
        FixedPoint(32, 16.0, 10).encode(torch.tensor([0.0, value]))


def test_too_few_bits_are_refused_before_the_run():
    with pytest.raises(RecipeError, match="8 bits are too few for a sum of 100 updates") as error:
        FixedPoint(8, 1.0, 100)
    assert "bits = 16" in str(error.value)


@settings(max_examples=50, deadline=None, derandomize=True)
@given(terms=st.integers(1, 60_000), seed=st.integers(0, 99), weight=st.floats(0, 1))
def test_numbers_of_any_scale_are_summed_at_once(terms, seed, weight):
    encoding, scales = MultiplePrecision(terms), torch.logspace(-6, 8, 15)
    updates = [randn(15, seed=seed + client).clamp(-4, 4) * scales for client in range(3)]
    (first, *others), last = updates, terms - 2  # of which one is so many clients
    total = encoding.encode(first, weight) * max(1, last)
    for update in others[: terms - 1]:
        total = total + encoding.encode(update, weight)
    expected = weight * (first.double() * max(1, last) + sum(each.double() for each in others[: terms - 1]))
    assert torch.allclose(encoding.decode(total), expected, rtol=1e-9, atol=terms * 1e-9)


@pytest.mark.parametrize("value", [1e30, torch.nan, -torch.inf])
def test_a_running_statistic_that_is_not_finite_is_refused(value):
    with pytest.raises(RunError, match="a running statistic of the model, such as a variance, changes by"):
        MultiplePrecision(10).encode(torch.tensor([0.0, value]))


@pytest.mark.parametrize("terms", [1, 4, 1000])
def test_wide_sums_are_correctly_rounded_and_do_not_overflow(terms):
    encoding, scales = WideFixedPoint(terms), 10.0 ** torch.arange(-12, 30, 3, dtype=torch.float64)
    parts = randn(terms, len(scales), seed=terms).double() / 3 * scales
    parts[:, -1], parts[:, -2] = encoding.LIMIT, -encoding.LIMIT
    total = encoding.encode(parts.view(-1)).view(encoding.words, terms, -1).sum(dim=1).to(torch.int32)
    expected = torch.tensor([math.fsum(each) for each in parts.T.tolist()], dtype=torch.float64)
    torch.testing.assert_close(encoding.decode(total), expected, rtol=0, atol=terms * encoding.RESOLUTION)


@pytest.mark.parametrize("value", [2e30, math.nan, -math.inf])
def test_wide_numbers_out_of_range_are_refused(value):
    with pytest.raises(RunError, match=r"statistics are encoded up to 1.3e\+30"):
        WideFixedPoint(4).encode(torch.tensor([1.0, value], dtype=torch.float64))
