"""Kernels are used where they can be, and codecs give the same messages with and without them."""

from __future__ import annotations

import math
import os
import subprocess
import sys

import pytest
import torch

from quorate.core.errors import QuorateError
from quorate.core.trees import flatten
from quorate.exchange.codecs.block_top_k import BlockTopK
from quorate.exchange.codecs.dgc_sample import DgcSample
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.gaussian_k import GaussianK
from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.one_bit import OneBit
from quorate.exchange.codecs.redsync import Redsync
from quorate.exchange.codecs.sampled_k import SampledK
from quorate.exchange.codecs.sign import Sign
from quorate.exchange.codecs.threshold import Threshold
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.encoding import kernels, top_k
from tests.exchange.codecs.laws import at
from tests.exchange.encoding.kernels.devices import DEVICE, INTERPRETED, drawn, use_kernels

SPARSIFIERS = [TopK(0.01), SampledK(0.1), GaussianK(0.01), DgcSample(0.05, sample=0.5), Redsync(0.01), Threshold(2.0)]
QUANTISERS = [Int8(), Int8(block=24), Int4(), Int2(), Sign(), Sign(block=8), OneBit(), OneBit(block=40)]
UPDATES = [drawn(5_000, seed) for seed in range(3)]


def messages(codec, device: str):
    """Return the messages, states and decoded updates of a codec, on the CPU."""
    everything, state = [], codec.init(UPDATES[0].to(device))
    for step, update in enumerate(UPDATES):
        x, total = update.to(device).clone(), torch.ones(len(update), device=device)
        head, side, state = codec.encode(x, state, at(0, 0, step))
        codec.add(total, head.clone(), side, 0.5, at(0, 0, step))
        everything += [head, *side, total, codec.decode(head.clone(), side, x, at(0, 0, step))]
    return [tensor.cpu() for tensor in [*everything, *flatten(state).values()]]


@pytest.mark.slow
@pytest.mark.parametrize("codec", [*SPARSIFIERS, BlockTopK(64), *QUANTISERS], ids=str)
@pytest.mark.parametrize("feedback", [False, True], ids=["alone", "error_feedback"])
def test_codecs_give_the_same_messages_with_and_without_kernels(monkeypatch, codec, feedback):
    codec = ErrorFeedback(codec) if feedback else codec
    wanted = messages(codec, "cpu")
    lengths = use_kernels(monkeypatch)
    found = messages(codec, DEVICE)
    assert lengths.count(5_000) >= len(UPDATES)
    for one, other in zip(found, wanted, strict=True):
        if one.dtype == torch.uint8:
            assert torch.equal(one, other)
        else:
            torch.testing.assert_close(one, other)


def test_selection_is_that_of_the_definitions(monkeypatch):
    x, lengths = UPDATES[0], use_kernels(monkeypatch)
    average, top = top_k.mean_and_largest_magnitude(x)
    assert (average, top) == (pytest.approx(float(x.abs().mean())), float(x.abs().max()))
    mean, deviation = top_k.moments(x)
    assert mean == pytest.approx(float(x.mean()), abs=1e-5)
    assert deviation == pytest.approx(float(x.std(correction=0)), rel=1e-5)
    assert lengths == [len(x)] * 2


def test_no_kernels_are_used_on_the_cpu():
    assert not kernels.usable(torch.ones(9))
    assert kernels.usable(torch.ones(9, device=DEVICE)) is (DEVICE == "cuda")


def test_kernels_support_some_shapes_and_dtypes_only():
    assert kernels.supports_tensor(torch.ones(9), block=kernels.LONGEST)
    assert not kernels.supports_tensor(torch.ones(9), block=kernels.LONGEST + 1)
    assert not kernels.supports_tensor(torch.ones(0))
    assert not kernels.supports_tensor(torch.ones(9, dtype=torch.float64))
    assert not kernels.supports_tensor(torch.ones(9)[::2])


@pytest.mark.parametrize("codec", QUANTISERS, ids=str)
def test_kernels_refuse_damaged_messages(monkeypatch, codec):
    use_kernels(monkeypatch)
    head, side, _ = codec.encode(UPDATES[0].clone(), {}, at(0, 0))
    for wrong, numbers in (
        (head[:-1], side[0]),
        (head.float(), side[0]),
        (head, side[0][1:]),
        (head, side[0].clone().fill_(math.nan)),
    ):
        with pytest.raises(QuorateError, match="damaged"):
            codec.decode(wrong, (numbers,), UPDATES[0], at(0, 0))
        with pytest.raises(QuorateError, match="damaged"):
            codec.add(UPDATES[0].clone(), wrong, (numbers,), 1.0, at(0, 0))


@pytest.mark.skipif(INTERPRETED, reason="all of these tests have run in the interpreter")
def test_the_same_tests_pass_in_the_interpreter():
    child = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", os.path.dirname(__file__)]
    done = subprocess.run(child, env={**os.environ, "TRITON_INTERPRET": "1"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-3000:]
