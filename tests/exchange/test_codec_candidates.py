from __future__ import annotations

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.exchange.codec_candidates import LADDER, build_candidate, measure_codec_cost
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.power_sgd import PowerSgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from tests.tiny import randn


def test_biased_candidates_have_error_feedback():
    assert build_candidate("dense") == Identity()
    assert build_candidate("top_k 0.25") == ErrorFeedback(TopK(0.25))
    assert build_candidate("int8") == ErrorFeedback(Int8())
    assert build_candidate("power_sgd 2") == PowerSgd(rank=2)


@pytest.mark.parametrize(
    ("candidate", "message"),
    [
        ("tpo_k", "`adaptive` has no candidate `tpo_k`\nhint: did you mean `top_k`?"),
        ("dense 3", "`adaptive` has no candidate `dense 3`\nhint: did you mean `dense`?"),
        ("error_feedback", "`adaptive` has no candidate `error_feedback`"),
        ("adaptive", "`adaptive` has no candidate `adaptive`"),
        ("", "`adaptive` has no candidate ``"),
        ("top_k x", "`adaptive` can't read the candidate `top_k x`\nhint: write a codec and at most one number, e.g."),
        ("top_k 0.1 2", "`adaptive` can't read the candidate `top_k 0.1 2`"),
        ("top_k 2", "[codec] `ratio`: input should be less than or equal to 1, got 2"),
    ],
)
def test_unknown_candidates_are_refused(candidate, message):
    with pytest.raises(RecipeError) as error:
        build_candidate(candidate)
    assert str(error.value).startswith(message)


@pytest.mark.parametrize("candidate", LADDER)
def test_bytes_and_times_are_measured(candidate):
    update = randn(4096)
    exchange = Exchange(build_candidate(candidate))
    summed = exchange.uses_all_reduce
    cost = measure_codec_cost(exchange.codec, update, 4, summed=summed, repeats=1)
    assert cost.summed == summed
    assert 0 < cost.bytes <= exchange.message_bytes(update)
    assert (cost.encode > 0) == (candidate != "dense")
    assert torch.equal(update, randn(4096))
    assert len(cost.sizes) == (2 if candidate == "power_sgd" else 1)


def test_each_candidate_sends_fewer_bytes_than_the_one_before():
    """Of a square matrix, at least; PowerSGD comes where its bytes are for a million parameters."""
    sizes = [
        measure_codec_cost(build_candidate(each), randn(1 << 18), 2, summed=False, repeats=0).bytes
        for each in LADDER
        if "power" not in each
    ]
    assert sizes == sorted(sizes, reverse=True)
