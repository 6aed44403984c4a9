from __future__ import annotations

import pytest
import torch

from quorate.core.errors import QuorateError
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.sparse_sign import SparseSign
from quorate.exchange.exchange import Exchange
from tests.programs.plain_streaming import keep_largest_signs

AT = StepContext(0, 0, 1, Rand(0))


def transmit(codec, x):
    head, side, _ = codec.encode(x.clone(), {}, AT)
    return codec.decode(head, side, x, AT)


@pytest.mark.parametrize("length", [1, 130, 384, 5000, 300_000])
def test_equals_a_plain_implementation(length):
    x = torch.randn(length, dtype=torch.float64, generator=torch.Generator().manual_seed(length)) ** 3
    torch.testing.assert_close(transmit(SparseSign(), x), keep_largest_signs(x), rtol=1e-12, atol=0)


def test_zeros_stay_zeros():
    x = torch.randn(2000, generator=torch.Generator().manual_seed(0))
    x[100:900] = 0
    x[::5] = 0
    assert not transmit(SparseSign(), x)[x == 0].any()


def test_an_outlier_is_sent_whole():
    x = torch.full((384,), 1e-3)
    x[200] = -5
    assert transmit(SparseSign(), x)[200] == -5


def test_a_block_takes_its_codes_and_one_number():
    assert Exchange(SparseSign()).message_bytes(torch.zeros(384 * 10)) == 10 * (384 // 8 + 4)


def test_a_damaged_message_is_refused():
    x = torch.ones(1000)
    head, (magnitudes,), _ = SparseSign().encode(x.clone(), {}, AT)
    for message in ((head[1:], (magnitudes,)), (head, (magnitudes.double(),)), (head, (magnitudes * torch.inf,))):
        with pytest.raises(QuorateError, match="damaged"):
            SparseSign().decode(*message, x, AT)
