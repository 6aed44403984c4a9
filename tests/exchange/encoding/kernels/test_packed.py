from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.codecs.int4 import Int4
from tests.exchange.codecs.laws import at
from tests.exchange.encoding.kernels.devices import DEVICE, drawn, frame_of, framed, lengths

codecs = st.builds(lambda kind, block: kind(block), st.sampled_from([Int2, Int4]), st.sampled_from([8, 24, 256, 9_000]))


def require_bits_of_codec(codec, x, take):
    plain, left = x.cpu().clone(), framed(x)
    wanted, (steps,), _ = (codec.take if take else codec.encode)(plain, {}, at(0, 0))
    codes, numbers = (framed(each.flatten()).view(each.shape) for each in codec.emits(x))
    codec.fused_kernels().encode(left, codes, numbers, codec.block, take=take)
    torch.testing.assert_close([codes.cpu(), numbers.cpu(), left.cpu()], [wanted, steps, plain], rtol=0, atol=0)
    assert all((frame_of(each.flatten()) == 77).all() for each in (codes, numbers, left))


@pytest.mark.integration
@given(codec=codecs, d=lengths, seed=st.integers(0, 99), exponent=st.integers(-130, 120), take=st.booleans())
@settings(max_examples=40)
def test_encoding_gives_the_bits_of_the_codec(codec, d, seed, exponent, take):
    require_bits_of_codec(codec, drawn(d, seed).ldexp_(torch.tensor(exponent)), take)


@pytest.mark.parametrize("codec", [Int2(8), Int4(8)], ids=str)
@pytest.mark.parametrize("value", [torch.finfo(torch.float32).max, torch.finfo(torch.float32).tiny, 1e-45, 0.0, 7.0])
def test_extremes_and_halves_do_too(codec, value):
    require_bits_of_codec(codec, value * torch.tensor([1, -1, 0, 0.5, 0.25, -0.25, 2.5 / 7], device=DEVICE), False)


@pytest.mark.integration
@given(codec=codecs, d=lengths, seed=st.integers(0, 99), share=st.sampled_from([None, 1.0, 1 / 3]))
@settings(max_examples=40)
def test_decoding_gives_the_values_of_the_codec(codec, d, seed, share):
    x, total = drawn(d, seed).cpu(), drawn(d, seed + 1)
    codes, (numbers,), _ = codec.encode(x, {}, at(0, 0))
    decoded = codec.decode(codes.clone(), (numbers,), x, at(0, 0))
    wanted = decoded if share is None else total.cpu() + share * decoded
    codec.fused_kernels().decode(total, codes.to(DEVICE), numbers.to(DEVICE), codec.block, share)
    assert torch.equal(total.cpu(), wanted)
    assert (frame_of(total) == 77).all()
