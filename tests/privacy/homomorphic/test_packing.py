import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.privacy.homomorphic.packing import length, pack, per_integer, unpack

DTYPES = [torch.int8, torch.int16, torch.int32]


@pytest.mark.integration
@given(st.lists(st.integers(1, 8), min_size=1, max_size=20), st.integers(0, 40), st.integers(0, 2**32))
def test_sums_of_packed_words_are_sums_of_words_modulo_their_length(weights, size, seed):
    most, generator = sum(weights), torch.Generator().manual_seed(seed)
    terms = [
        [torch.randint(torch.iinfo(each).min, torch.iinfo(each).max + 1, (size, 3), dtype=each, generator=generator)]
        for each in DTYPES
        for _ in weights
    ]
    for each, dtype in enumerate(DTYPES):
        of_type = terms[each * len(weights) : (each + 1) * len(weights)]
        packed = [pack(words, most) * weight for words, weight in zip(of_type, weights, strict=True)]
        assert all(len(row) == length(of_type[0], most) for row in packed)
        expected = sum(words[0].long() * weight for words, weight in zip(of_type, weights, strict=True)).to(dtype)
        assert torch.equal(unpack(sum(packed), of_type[0], most)[0], expected)


@pytest.mark.parametrize("dtype", DTYPES)
def test_sums_of_the_extreme_words_fit(dtype):
    most = 1 << 15
    words = [torch.tensor([torch.iinfo(dtype).min, torch.iinfo(dtype).max] * 3, dtype=dtype)]
    packed = pack(words, most)
    assert int((packed * most).abs().max()) <= 1 << 47
    assert torch.equal(unpack(packed * most, words, most)[0], (words[0].long() * most).to(dtype))


def test_short_words_are_packed_into_one_integer():
    assert [per_integer(dtype, 80) for dtype in DTYPES] == [3, 2, 1]
