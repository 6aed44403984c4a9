"""The compiled kernels give the bits of the PyTorch code."""

from __future__ import annotations

from contextlib import contextmanager

import pytest
import torch
from torch import nn

from quorate.core.errors import QuorateError, RunError
from quorate.core.flat_views import materialize
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.common.properties import load_cpu_kernels
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.sampled_k import SampledK
from quorate.exchange.encoding import cpu_kernels
from quorate.exchange.exchange import Exchange
from quorate.exchange.named_buckets import bucket_layout
from quorate.loops.script.model_views import ParametersView
from quorate.programs.local_steps.change_buckets import ChangeBucket, CompiledBucket, make_bucket
from tests.tiny import randn

pytestmark = pytest.mark.integration  # Numba compiles

AT = StepContext(1, 1, 3, Rand(0))
SHARES = (0.2, 0.5, 0.3)
QUANTIZERS = (Int2(), Int2(8), Int4(), Int4(8), Int8(), Int8(24))


@pytest.fixture(autouse=True)
def _unloaded(monkeypatch):
    pytest.importorskip("numba", reason="needs `pip install -e '.[kernels]'`")
    monkeypatch.setattr(cpu_kernels, "_loops", None)


@contextmanager
def compiled():
    cpu_kernels.load()
    assert cpu_kernels.usable(torch.zeros(1))
    yield
    cpu_kernels._loops = None


def draw(length, seed):
    """Return entries of very different sizes, with a run of zeros."""
    values = randn(length, seed=seed) * 10.0 ** (torch.arange(length) // 300 % 9 * 8 - 42)
    values[length // 2 : length // 2 + 600] = 0
    return values


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("length", [1, 7, 1024, 5001])
@pytest.mark.parametrize("codec", QUANTIZERS, ids=str)
def test_sums_of_messages(codec, length):
    encoded = [codec.encode(draw(length, seed), {}, AT) for seed in range(3)]
    expected = torch.zeros(length)
    for (head, side, _), share in zip(encoded, SHARES, strict=True):
        codec.add(expected, head, side, share, AT)
    found = torch.full((length,), torch.nan)
    with compiled():
        codec.sum_into(found, [(head, *side) for head, side, _ in encoded], SHARES)
    assert_equal(found, expected)


def test_a_short_message_is_refused_before_it_is_read():
    head, (steps,), _ = Int8().encode(draw(5000, 0), {}, AT)
    with compiled(), pytest.raises(QuorateError, match="damaged"):
        Int8().sum_into(torch.zeros(5000), [(head, steps), (head[:10], steps)], (0.5, 0.5))


@pytest.mark.parametrize("codec", [Int8(), Int8(24), SampledK(0.05)], ids=str)
@pytest.mark.parametrize("has_uneven_sample", [False, True])
def test_messages_and_residuals_of_error_feedback(codec, has_uneven_sample):
    def encode():
        residual = draw(30_011, 0) if isinstance(codec, Int8) else randn(30_011)
        update = randn(30_011, seed=1)
        if has_uneven_sample:  # far more entries exceed the threshold than the kernel has room for
            for each in (residual, update):
                SampledK(0.05)._sample(each, AT).mul_(1e-3)
        head, side, is_cleared = codec.take_sum(residual, update, AT, pytest.fail)
        return head, side, residual, update, is_cleared

    expected = encode()
    with compiled():
        assert_equal(encode(), expected)


@pytest.mark.parametrize("codec", [Int4(), Int4(8), Int8(), SampledK(0.05)], ids=str)
@pytest.mark.parametrize("places", [(), ((0, 30_011),), ((5, 9), (9, 7000), (7003, 20_000), (20_000, 30_011))])
def test_segments_are_read_like_the_whole_update(codec, places):
    residual = randn(30_011)
    update = randn(30_011, seed=1)
    rest = residual + update
    head, side, _ = codec.take(rest, {}, AT)
    segments = [(start, update[start:stop].clone()) for start, stop in places]
    for start, stop in places:
        update[start:stop] = torch.nan
    with compiled():
        assert_equal(codec.take_sum(residual, update, AT, pytest.fail, segments)[:2], (head, side))
    assert_equal(residual, rest)


@pytest.mark.parametrize("codec", [Int4(), Int8(), SampledK(0.05)], ids=str)
@pytest.mark.parametrize("value", [torch.nan, -torch.inf])
def test_an_update_that_is_not_finite_is_reported(codec, value):
    update = randn(30_011)
    update[-2] = value
    reported = []
    with compiled():
        codec.take_sum(torch.zeros_like(update), update, AT, lambda each: reported.append(each.clone()))
    assert not reported[0][-2].isfinite()


def make_view(seed):
    """Return parameters that are long and short, contiguous or not, frozen, and of low precision."""
    shapes = [(20_001,), (3,), (130, 140), (130, 140), (17_000,), (17_000,), (40_000,)]
    tensors = [randn(*shape, seed=seed + number) for number, shape in enumerate(shapes)]
    tensors[2] = tensors[2].t()
    tensors[4] = tensors[4].bfloat16()
    layout = bucket_layout([(str(number), each.shape) for number, each in enumerate(tensors)], torch.float32)
    view = ParametersView(layout, [nn.Parameter(each) for each in tensors], {}.get)
    view.parameters[5].requires_grad = False
    view.was_written = True
    view.begin_step()
    return view, layout


@pytest.mark.slow
@pytest.mark.parametrize("codec", [*QUANTIZERS, ErrorFeedback(Int4())], ids=str)
@pytest.mark.parametrize("place", [slice(0, 130_404), slice(1001, 110_000), slice(20_000, 20_005)], ids=str)
@torch.no_grad()
def test_changes_of_a_model_are_encoded_and_merged(codec, place):
    def exchange(kind):
        view, layout = make_view(0)
        average = randn(len(view), seed=99)
        bucket = make_bucket(place, layout, Exchange(codec), torch.empty(0))
        assert type(bucket) is kind
        messages = [bucket.encode(each, average, AT) for each in (make_view(10)[0], view, randn(len(view)))]
        bucket.merge(view, average, messages, SHARES, AT)
        return messages, average, materialize(view)

    expected = exchange(ChangeBucket)
    with compiled():
        assert_equal(exchange(CompiledBucket), expected)


@torch.no_grad()
def test_a_change_that_is_not_finite_is_refused_with_its_parameter():
    view, layout = make_view(0)
    view.parameters[6][5000] = torch.nan
    with compiled(), pytest.raises(RunError, match="`6`"):
        make_bucket(slice(0, len(view)), layout, Exchange(Int4()), torch.empty(0)).encode(view, randn(len(view)), AT)


@pytest.mark.parametrize(
    ("codec", "length", "loads"),
    [(ErrorFeedback(Int8()), 1 << 20, True), (Int8(), 1000, False), (Int8(stochastic=True), 1 << 20, False)],
)
def test_kernels_are_loaded_only_where_they_pay(codec, length, loads):
    load_cpu_kernels(codec, torch.empty(length))
    assert cpu_kernels.usable(torch.zeros(1)) == loads
