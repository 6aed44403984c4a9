from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RecipeError
from quorate.exchange.codecs.bin_means import BinMeans
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.top_k import TopK
from tests.exchange.codecs.contraction import contraction
from tests.exchange.codecs.laws import at, decoded_of
from tests.tiny import randn


@pytest.mark.integration
@settings(deadline=None, max_examples=20)
@given(d=st.integers(1, 70), bits=st.integers(2, 4), seed=st.integers(0, 999))
def test_each_value_is_the_mean_of_the_entries_that_it_stands_for(d, bits, seed):
    x = randn(d, seed=seed, dtype=torch.float64)
    decoded = decoded_of(BinMeans(bits, block=16), x, at(0, 0))
    for block, out in zip(x.split(16), decoded.split(16), strict=True):
        levels = out.unique()
        assert len(levels) <= 2**bits
        for level in levels:
            torch.testing.assert_close(block[out == level].mean(), level)


@pytest.mark.parametrize(("bits", "lost"), [(2, 0.1175), (3, 0.03454), (4, 0.009497)])
def test_error_on_normal_entries_matches_the_published_table(bits, lost):
    assert contraction(BinMeans(bits), randn(1 << 18)).measured == pytest.approx(lost, rel=0.02)


def test_heavy_tails_lose_less_in_2_bits_than_with_equal_steps_in_4():
    x = randn(1 << 16) ** 3
    assert contraction(BinMeans(2), x).measured < contraction(Qsgd(), x).measured


def test_the_largest_entries_lose_least():
    """A 64th of the entries in 2 bits, as SparseLoCo sends them."""
    x = randn(1 << 18)
    kept, rounded = (contraction(codec, x).measured for codec in (TopK(1 / 64), Chain((TopK(1 / 64), BinMeans(2)))))
    assert rounded - kept < 0.02 * (1 - kept)


def test_other_numbers_of_bits_are_refused():
    with pytest.raises(RecipeError, match="bin_means has 2 to 4 bits, got 5\nhint: bits = 4"):
        BinMeans(5)
