from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.proofs.deltas import decode, encode
from tests.proofs.loops import refused

DTYPES = [torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.uint8, torch.bool]


def state(seed: int, shapes) -> dict[str, torch.Tensor]:
    generator = Rand(seed).generator()
    return {
        f"{number}": (100 * torch.randn(shape, generator=generator)).to(dtype)
        for number, (shape, dtype) in enumerate(shapes)
    }


shapes = st.lists(st.tuples(st.lists(st.integers(0, 5), max_size=3), st.sampled_from(DTYPES)), max_size=6)


@given(shapes=shapes, seeds=st.tuples(st.integers(0, 9), st.integers(0, 9)))
def test_decodes_to_the_same_bits(shapes, seeds):
    base, other = (state(seed, shapes) for seed in seeds)
    back = decode(encode(other, base), base)
    assert back.keys() == other.keys()
    for name, each in other.items():
        assert (back[name].dtype, back[name].shape) == (each.dtype, each.shape)
        assert torch.equal(back[name].view(-1).view(torch.uint8), each.view(-1).view(torch.uint8))


def test_numbers_that_are_not_finite_are_kept():
    base = {"x": torch.tensor([float("nan"), float("inf"), -0.0])}
    back = decode(encode(base, {"x": torch.zeros(3)}), {"x": torch.zeros(3)})["x"]
    assert torch.equal(back.view(torch.int32), base["x"].view(torch.int32))


def test_small_changes_compress_well():
    base = {"x": torch.randn(50_000, generator=Rand(0).generator())}
    moved = {"x": base["x"] * (1 + 1e-5)}
    assert sum(len(each) for each in encode(moved, base).values()) < 0.6 * 200_000


@pytest.mark.integration
@settings(max_examples=300)
@given(
    place=st.integers(0, 3),
    content=st.binary(max_size=60),
    dtype=st.sampled_from([torch.uint8, torch.int8, torch.float32]),
)
def test_an_invalid_difference_gives_a_state_or_an_error(place, content, dtype):
    base = {"x": torch.zeros(12)}
    coded = encode({"x": torch.ones(12)}, base)
    raw = torch.frombuffer(bytearray(content), dtype=torch.uint8) if content else torch.empty(0, dtype=torch.uint8)
    coded[f"4/{place}"] = raw.to(dtype)
    assert "difference" in (refused(decode, coded, base) or "difference")


@pytest.mark.integration
def test_a_decompression_bomb_is_refused():
    import zlib

    bomb = torch.frombuffer(bytearray(zlib.compress(bytes(50_000_000))), dtype=torch.uint8)
    base = {"x": torch.zeros(len(bomb) * 2)}
    coded = encode(base, base) | {"4/3": bomb}
    with pytest.raises(DataError, match="of another size"):
        decode(coded, base)
