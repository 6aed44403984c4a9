from __future__ import annotations

import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.exchange.codecs.natural import Natural
from tests.exchange.codecs.laws import at, decoded_of
from tests.tiny import randn


@given(d=st.integers(1, 70), seed=st.integers(0, 999), dtype=st.sampled_from([torch.float32, torch.float64]))
def test_entries_become_one_of_the_two_powers_of_two_around_them(d, seed, dtype):
    x = randn(d, seed=seed, dtype=dtype) ** 5
    decoded = decoded_of(Natural(16), x, at(0, seed))
    mantissas, _ = torch.frexp(decoded)
    assert (mantissas.abs() == 0.5).all()
    assert torch.equal(decoded.sign(), x.sign())
    assert ((decoded.abs() <= 2 * x.abs()) & (decoded.abs() > x.abs() / 2)).all()


def test_rounding_probability_makes_the_result_unbiased():
    x = torch.full((40_000,), 5.0)
    up = float((decoded_of(Natural(), x, at(0, 0)) == 8).float().mean())
    assert abs(up - 0.25) < 6 * (0.25 * 0.75 / 40_000) ** 0.5


def test_powers_of_two_are_exact():
    for dtype, least in ((torch.float32, -126), (torch.float64, -1022)):
        for base in (least, -60, 0, 1):
            x = torch.tensor([2.0 ** (base + i) for i in range(126)], dtype=torch.float64).to(dtype)
            assert torch.equal(decoded_of(Natural(), x, at(0, 0)), x)


def test_entries_far_below_the_largest_become_zero():
    x = torch.tensor([2.0**100, 2.0**-25, -(2.0**-27)])
    assert decoded_of(Natural(), x, at(0, 0)).tolist() == [2.0**100, 2.0**-25, 0.0]


def test_subnormal_numbers_are_right_in_expectation():
    x = torch.full((40_000,), 2.0**-128)
    decoded = decoded_of(Natural(), x, at(0, 0)).double()
    assert set(decoded.tolist()) == {0.0, 2.0**-126}
    assert abs(float(decoded.mean() / 2.0**-128) - 1) < 6 * (3 / 40_000) ** 0.5
