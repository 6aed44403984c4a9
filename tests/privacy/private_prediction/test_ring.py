from __future__ import annotations

import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.privacy.private_prediction.ring import FRACTION, Factor, decode, encode, matmul, truncate_share
from tests.privacy.private_prediction.servers import numbers
from tests.tiny import randn

BITS = st.integers(1, 62)


@settings(max_examples=20, deadline=None)
@given(BITS, BITS, st.sampled_from([1, 7, 2048, 2049, 4100]))
def test_products_are_those_of_integers_modulo_two_to_the_64(left_bits, right_bits, depth):
    left, right = numbers(3, depth, largest=1 << left_bits), numbers(depth, 2, largest=1 << right_bits, seed=1)
    assert torch.equal(matmul(left, Factor.from_matrix(right)), left @ right)


def test_products_of_the_extreme_numbers_are_exact():
    extreme = torch.tensor([-(2**63), 2**63 - 1, -1, 0, 2**21, -(2**21), 2**43 - 1]).repeat(600)
    assert torch.equal(matmul(extreme[None], Factor.from_matrix(extreme[:, None])), extreme[None] @ extreme[:, None])


def test_shares_are_truncated_one_by_one():
    x, first = encode(100 * randn(1000, 9), 2 * FRACTION), numbers(1000, 9, largest=2**62)
    total = truncate_share(first, 0) + truncate_share(x - first, 1)
    assert (total - (x >> FRACTION)).abs().max() <= 1


def test_decoding_inverts_encoding_up_to_half_a_unit():
    x = randn(1000)
    assert (decode(encode(x)) - x).abs().max() <= 2.0 ** -(FRACTION + 1)
