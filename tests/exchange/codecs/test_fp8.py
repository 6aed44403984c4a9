from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.exchange.codecs.common.quantizer import decode_minifloats
from quorate.exchange.codecs.fp8 import Fp8
from tests.exchange.codecs.laws import at, decoded_of
from tests.tiny import randn


@pytest.mark.integration
@given(d=st.integers(1, 70), seed=st.integers(0, 999), dtype=st.sampled_from([torch.float32, torch.float64]))
def test_entries_are_rounded_as_torch_rounds(d, seed, dtype):
    x = randn(d, seed=seed, dtype=dtype) ** 5
    decoded = decoded_of(Fp8(16), x, at(0, 0))
    for block, piece in zip(x.split(16), decoded.split(16), strict=True):
        scale = block.abs().max() / 448
        nearest = (block * scale.reciprocal()).to(torch.float8_e4m3fn).to(dtype) * scale
        torch.testing.assert_close(piece, nearest)


def test_every_code_is_read_as_torch_reads_it():
    codes = torch.arange(256, dtype=torch.uint8)
    wanted = codes.view(torch.float8_e4m3fn)
    numbers = ~wanted.float().isnan()
    for dtype in (torch.float32, torch.float64):
        found = torch.empty(256, dtype=dtype)
        decode_minifloats(codes, 3, 7, found)
        assert torch.equal(found[numbers], wanted.to(dtype)[numbers])
        assert found.isfinite().all()


def test_small_entries_beside_large_ones_keep_their_digits():
    x = torch.tensor([1.0] + [1e-3] * 7)
    assert ((decoded_of(Fp8(), x, at(0, 0)) - x).abs() <= x / 17 + 1e-6).all()
