"""Sums and merges of one bucket."""

from __future__ import annotations

import pytest
import torch

from quorate.core.layout import Layout
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.change_buckets import ChangeBucket
from tests.programs.local_steps.group import make_layout
from tests.tiny import randn

AT = StepContext(1, 0, 1, Rand(0))


@pytest.mark.parametrize(("codec", "entries"), [(Int4(), 512), (Int4(), 300), (TopK(), 512)], ids=str)
def test_a_sum_equals_that_of_the_separately_decoded_messages(codec, entries):
    bucket = ChangeBucket(slice(0, entries), make_layout(entries), Exchange(codec), torch.empty(0))
    messages = [bucket.encode_values(each, AT) for each in randn(3, entries)]
    terms = [(message, weight, AT) for message, weight in zip(messages, (0.5, -2.0, 3.0), strict=True)]
    total = torch.ones(entries)
    bucket.add(total, terms)
    torch.testing.assert_close(total, 1 + sum(weight * bucket.decode(message, AT) for message, weight, _ in terms))


def test_a_merge_may_turn_a_running_mean_negative_but_no_variance():
    places = (("norm.running_mean", torch.Size([1]), 0), ("norm.running_var", torch.Size([1]), 1))
    bucket = ChangeBucket(slice(0, 2), Layout(places, 2, torch.float32, buffers=2), Exchange(), torch.empty(0))
    local = torch.ones(2)
    bucket.merge_change(local, torch.full((2,), 5.0), torch.full((2,), -3.0), None, AT)
    assert local.tolist() == [1 - 3, 5 - 3]
