"""Quantisers by blocks."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.messages import Incompatible, MessageProperties, size_in_bytes
from quorate.exchange.codecs.bin_means import BinMeans
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.common.quantizer import _ON_CPU, UniformQuantizer, pieces
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.fp8 import Fp8
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.natural import Natural
from quorate.exchange.codecs.one_bit import OneBit
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.sign import Sign
from quorate.exchange.codecs.sparse_sign import SparseSign
from quorate.exchange.codecs.terngrad import Terngrad
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from tests.exchange.codecs.laws import at, decoded_of
from tests.tiny import randn, simulate

QUANTISERS = [
    BinMeans(),
    Fp8(),
    Int8(),
    Int8(stochastic=True),
    Natural(),
    OneBit(),
    Qsgd(),
    Sign(),
    Terngrad(),
    Terngrad(clip=2.5),
]
BYTES = {BinMeans: 1 / 2, Fp8: 1, Int8: 1, Natural: 1, OneBit: 1 / 8, Qsgd: 1 / 2, Sign: 1 / 8, Terngrad: 1 / 4}
every = pytest.mark.parametrize("codec", QUANTISERS, ids=str)


@given(d=st.integers(0, 10**6), block=st.integers(1, 10**6))
def test_pieces_partition_the_entries_into_whole_blocks(d, block):
    place, number = 0, 0
    for entries, blocks, width in pieces(d, block, torch.device("cpu")):
        assert (entries.start, blocks.start) == (place, number)
        assert entries.stop - entries.start == (blocks.stop - blocks.start) * width <= max(_ON_CPU, block)
        assert width == block or entries.stop == d
        place, number = entries.stop, blocks.stop
    assert (place, number) == (d, math.ceil(d / block))


@every
def test_takes_the_bytes_of_its_codes_and_a_number_or_two_per_block(codec):
    d = 100 * codec.block
    wanted = d * BYTES[type(codec)] + 100 * 4 * codec.width
    assert Exchange(codec).message_bytes(torch.zeros(d)) == wanted
    head, side, _ = codec.encode(randn(d), {}, at(0, 0))
    assert size_in_bytes((head, *side)) == wanted


@pytest.mark.slow
@every
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_block_encoding_does_not_depend_on_its_position(codec, dtype):
    """Long updates are encoded piece by piece; a block's codes depend on its entries and random bits alone."""
    d = 2 * _ON_CPU + 3 * codec.block + 5
    x = randn(d, dtype=dtype)
    decoded = decoded_of(codec, x, at(0, 0))
    left = x.clone()
    codec.take(left, {}, at(0, 0))
    assert torch.equal(left, x - decoded)
    total = torch.ones_like(x)
    head, side, _ = codec.encode(x.clone(), {}, at(0, 0))
    codec.add(total, head, side, 0.5, at(0, 0))
    torch.testing.assert_close(total, 1 + 0.5 * decoded)
    if not codec.random:
        last = d - d % codec.block
        assert torch.equal(decoded[last:], decoded_of(codec, x[last:], at(0, 0)))


@pytest.mark.slow
@every
@given(exponent=st.integers(-35, 30), seed=st.integers(0, 999))
def test_keeps_its_bound_whatever_the_unit_is(codec, exponent, seed):
    """Normal numbers of any size that float32 has; an expectation is tested with some tolerance."""
    x = randn(64, seed=seed) * 2.0 ** (3 * exponent)
    decoded = decoded_of(codec, x, at(0, seed))
    lost = float((x.double() - decoded.double()).square().sum() / x.double().square().sum())
    assert lost <= codec.bound(64) * (4 if codec.random else 1 + 1e-5)


@every
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_extremes_are_decoded_to_finite_numbers(codec, dtype):
    numbers = torch.finfo(dtype)
    for value in (numbers.max, numbers.tiny, numbers.smallest_normal / 4):
        for x in (torch.full((9,), value, dtype=dtype), torch.tensor([value, -value, 0.0], dtype=dtype)):
            decoded = decoded_of(codec, x, at(0, 0))
            assert torch.isfinite(decoded).all()
            assert float((decoded / value).abs().max()) <= 9


@every
def test_two_workers_draw_differently_and_one_draws_anew_in_every_step(codec):
    x = randn(512)
    first, other, later = (codec.encode(x.clone(), {}, where)[0] for where in (at(0, 0), at(1, 0), at(0, 0, 1)))
    assert torch.equal(first, other) is torch.equal(first, later) is not codec.random


@every
def test_damaged_messages_are_refused(codec):
    x = randn(3000)
    head, side, _ = codec.encode(x.clone(), {}, at(0, 0))
    for wrong, numbers in (
        (head[:-1], side[0]),
        (torch.cat([head, head]), side[0]),
        (head.float(), side[0]),
        (head, side[0][1:]),
        (head, side[0].double()),
        (head, side[0].clone().fill_(math.nan)),
        (head, side[0].clone().fill_(math.inf)),
    ):
        with pytest.raises(QuorateError, match="damaged"):
            codec.decode(wrong, (numbers,), x, at(0, 0))
        with pytest.raises(QuorateError, match="damaged"):
            codec.add(x.clone(), wrong, (numbers,), 1.0, at(0, 0))


@every
def test_quantizer_must_be_last_and_is_not_summable(codec):
    facts = codec.wire(MessageProperties(l2_bound=1.0))
    assert (facts.summable, facts.aligned, facts.number, facts.l2_bound) == (False, True, "integer", math.inf)
    with pytest.raises(Incompatible, match="rounds real numbers, but is given something else\nhint: put it last"):
        Chain((codec, codec)).wire(MessageProperties())
    Chain((TopK(), codec)).wire(MessageProperties())


@every
def test_blocks_are_multiples_of_8(codec):
    for block in (0, 4, 12):
        with pytest.raises(RecipeError, match=f"must be a multiple of 8, got {block}\nhint: block = 1024"):
            replace(codec, block=block)


@pytest.mark.parametrize("codec", [*QUANTISERS, SparseSign()], ids=str)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_16_bit_updates_are_quantised_like_their_values_in_float32(codec, dtype):
    def send(codec, x):
        head, side, _ = codec.encode(x.clone(), codec.init(x), at(0, 0))
        return codec.decode(head, side, x, at(0, 0))

    x = torch.linspace(-40, 50, 5003).sin().to(dtype)
    for each in (codec, ErrorFeedback(codec)):
        torch.testing.assert_close(send(each, x), send(each, x.float()).to(dtype))


@pytest.mark.slow
@pytest.mark.parametrize("codec", [Int8(), Sign(), Natural(), Chain((TopK(0.1), Int8()))], ids=str)
def test_with_error_feedback_nothing_is_lost_in_the_long_run(codec):
    """The mean of the sent updates approaches a constant update; the rest is the residual, which does not grow."""
    updates = [randn(200, seed=seed) for seed in range(2)]

    async def program(node):
        exchange = Exchange(ErrorFeedback(codec))
        state, total = exchange.init(updates[0]), torch.zeros(200)
        for step in range(200):
            combined, state = await exchange(node, updates[node.rank].clone(), state, at(node.rank, 0, step))
            total += combined
        return total / 200

    for found in simulate(program, 2):
        assert (found - (updates[0] + updates[1]) / 2).norm() < 0.1 * updates[0].norm()


@dataclass(frozen=True)
class Stepped(UniformQuantizer):
    """Whole multiples of a step that is the same for all blocks."""

    top: int
    step: float = 1.0
    random: bool = False
    clipped: bool = False
    block: int = 16

    @property
    def most(self) -> int:
        return self.top

    def bound(self, d):
        return 1.0

    def ranges(self, rows, spare):
        return rows.new_full((len(rows), 1), self.top * self.step)


tops = st.sampled_from([1, 2, 3, 7, 8, 100, 127])


@given(top=tops, step=st.sampled_from([1.0, 0.25, 3.0]), dtype=st.sampled_from([torch.float32, torch.float64]))
def test_every_code_of_either_sign_is_decoded(top, step, dtype):
    x = step * torch.arange(-top, top + 1, dtype=dtype)
    codec = Stepped(top, step)
    assert 2 ** (codec.bits - 1) > top >= 2 ** (codec.bits - 2)
    torch.testing.assert_close(decoded_of(codec, x, at(0, 0)), x)


@given(top=tops, d=st.integers(1, 70), seed=st.integers(0, 999), scale=st.floats(0.1, 1))
def test_entries_are_rounded_to_the_nearest_level(top, d, seed, scale):
    x = (scale * top * randn(d, seed=seed, dtype=torch.float64)).clamp(-top, top)
    decoded = decoded_of(Stepped(top), x, at(0, seed))
    torch.testing.assert_close(decoded, decoded.round(), rtol=0, atol=1e-9)
    assert (decoded - x).abs().max() <= 0.5 + 1e-9


@pytest.mark.integration
@given(top=tops, seed=st.integers(0, 999))
def test_entries_out_of_range_are_clipped(top, seed):
    x = 3 * top * randn(50, seed=seed, dtype=torch.float64)
    decoded = decoded_of(Stepped(top, clipped=True), x, at(0, seed))
    torch.testing.assert_close(decoded, x.clamp(-top, top).round(), rtol=0, atol=1e-9)


@pytest.mark.parametrize("value", [0.25, -0.75, 5.5, 6.9])
def test_stochastic_rounding_is_unbiased_between_adjacent_levels(value):
    d = 40_000
    decoded = decoded_of(Stepped(7, random=True), torch.full((d,), value), at(0, 0)).double()
    low = torch.tensor(value).floor()
    assert set(decoded.round(decimals=4).tolist()) == {float(low), float(low + 1)}
    assert abs(float(decoded.mean()) - value) < 6 * (0.25 / d) ** 0.5
    other = decoded_of(Stepped(7, random=True), torch.full((d,), value), at(1, 0)).double()
    assert not torch.equal(decoded, other)


def test_messages_are_decoded_in_float32_before_they_are_added_to_a_16_bit_sum():
    codec = Int8()
    shares = [0.3, 0.7]
    messages = []
    expected, added, summed = torch.zeros(3, 64, dtype=torch.bfloat16)
    for update, share in zip(randn(2, 64).bfloat16(), shares, strict=True):
        head, side, _ = codec.encode(update, {}, at(0, 0))
        messages.append((head, *side))
        expected.add_(codec.decode(head, side, update.float(), at(0, 0)), alpha=share)
        codec.add(added, head, side, share, at(0, 0))
    codec.sum_into(summed, messages, shares)
    assert torch.equal(added, expected)
    assert torch.equal(summed, expected)
