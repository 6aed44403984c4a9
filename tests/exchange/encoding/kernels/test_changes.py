"""The kernels of streamed changes, through the buckets that launch them, against the codecs' own PyTorch code."""

from __future__ import annotations

import math
from itertools import pairwise

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.layout import Layout
from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.sparse_sign import SparseSign
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.change_buckets import make_bucket
from quorate.programs.local_steps.fused_buckets import FusedBuckets
from tests.exchange.codecs.laws import at
from tests.exchange.encoding.kernels.devices import DEVICE, drawn, frame_of

CODECS = [Int2(), Int2(24), Int4(), Int4(8), Int8(), SparseSign()]
codecs = st.sampled_from(CODECS)
divisions = st.lists(st.integers(1, 70) | st.sampled_from([384, 1_025, 4_999]), min_size=1, max_size=3)


def make_fused(codec, lengths):
    """Return buckets from the entry 5 on, of which not all fit into one launch."""
    ends = torch.tensor([5, *lengths]).cumsum(0).tolist()
    layout = Layout.from_module(torch.nn.Linear(ends[-1] + 3, 1, bias=False))
    like = torch.empty(0, device=DEVICE)
    buckets = [make_bucket(slice(*each), layout, Exchange(codec), like) for each in pairwise(ends)]
    scratch = torch.empty(max(lengths) + 70, device=DEVICE)
    return FusedBuckets(buckets, codec._load_change_kernels(), scratch), layout.numel


def encode_plainly(codec, fused, change):
    encoded = [codec.encode(change[each.place].cpu().clone(), {}, at(0, 0)) for each in fused.buckets]
    return [(head, *side) for head, side, _ in encoded]


@pytest.mark.slow
@given(codec=codecs, lengths=divisions, seed=st.integers(0, 99), exponent=st.integers(-100, 100))
@settings(max_examples=30)
def test_a_change_has_the_codecs_message(codec, lengths, seed, exponent):
    fused, d = make_fused(codec, lengths)
    local, average = (drawn(d, each).ldexp_(torch.tensor(exponent)) for each in (seed, seed + 1))
    found = fused.split(fused.encode(local, average).cpu())
    tolerance = 1e-6 if codec == SparseSign() else 0  # whose sums have another order
    torch.testing.assert_close(found, encode_plainly(codec, fused, local - average), rtol=tolerance, atol=0)


@pytest.mark.slow
@given(codec=codecs, lengths=divisions, seed=st.integers(0, 99), own=st.sampled_from([None, 0, 1, 2]))
@settings(max_examples=30)
def test_a_merge_adds_the_mean_to_both_models_and_takes_the_own_change_off(codec, lengths, seed, own):
    fused, d = make_fused(codec, lengths)
    local, average = drawn(d, seed), drawn(d, seed + 1)
    terms = [encode_plainly(codec, fused, drawn(d, seed + 2 + rank)) for rank in range(3)]
    wanted_local, wanted_average = local.cpu().clone(), average.cpu().clone()
    for number, bucket in enumerate(fused.buckets):
        like = wanted_local[bucket.place]
        decoded = [codec.decode(each[number][0].clone(), each[number][1:], like, at(0, 0)) for each in terms]
        mean = 0.25 * decoded[0] + 2.0 * decoded[1]
        wanted_average[bucket.place] += mean
        wanted_local[bucket.place] += mean if own is None else mean - decoded[own]
    fused.merge(local, average, terms, [0.25, 2.0], own)
    torch.testing.assert_close([local.cpu(), average.cpu()], [wanted_local, wanted_average], rtol=0, atol=0)
    assert all((frame_of(each) == 77).all() for each in (local, average))


@pytest.mark.parametrize("codec", CODECS[::2] + CODECS[-1:], ids=str)
@pytest.mark.parametrize("value", [math.nan, -math.inf])
def test_only_a_block_that_is_not_finite_has_the_scale_nan(codec, value):
    fused, d = make_fused(codec, [3_000])
    local = drawn(d, 0)
    local[5 + 1_100] = value
    ((_, scales),) = fused.split(fused.encode(local, torch.zeros_like(local)).cpu())
    assert scales.flatten().isnan().nonzero().flatten().tolist() == [1_100 // fused.buckets[0].block]
