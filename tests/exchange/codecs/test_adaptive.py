from __future__ import annotations

import math

import pytest
import torch

from quorate.core.errors import QuorateError, RunError
from quorate.core.messages import Incompatible, MessageProperties
from quorate.exchange.codecs.adaptive import Adaptive
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from tests.exchange.codecs.laws import at
from tests.tiny import randn


def test_the_placeholder_can_not_encode_and_names_what_chooses_a_codec():
    codec = Adaptive()
    with pytest.raises(RunError, match="is a placeholder for a codec: `quorate run` chooses one"):
        codec.encode(torch.zeros(3), {}, at(0, 0))
    with pytest.raises(RunError, match="is a placeholder for a codec: `quorate run` chooses one"):
        codec.decode(torch.zeros(3), (), torch.zeros(3), at(0, 0))


def test_switched_off_it_sends_the_update_uncompressed():
    codec, x = Adaptive(enabled=False), randn(9)
    head, side, state = codec.encode(x.clone(), codec.init(x), at(0, 0))
    assert torch.equal(codec.decode(head, side, x, at(0, 0)), x)
    assert (side, state, codec.bound(9), codec.wire(MessageProperties())) == ((), {}, 0.0, MessageProperties())


def test_programs_that_need_an_error_bound_refuse_the_placeholder():
    with pytest.raises(QuorateError, match=r"error bound before the run.*\nhint: name a codec") as error:
        Adaptive().bound(10)
    assert "int8" in error.value.hint


@pytest.mark.parametrize("around", [lambda one: Chain((one, TopK())), lambda one: Chain((TopK(), one)), ErrorFeedback])
def test_the_placeholder_must_be_the_only_codec(around):
    with pytest.raises(Incompatible, match="needs to be the only codec"):
        Exchange(around(Adaptive()))


@pytest.mark.parametrize(
    ("candidates", "expected"),
    [
        ((), "no candidates to choose from\nhint: candidates = "),
        (("dense", "top_q"), "has no candidate `top_q`\nhint: did you mean `top_k`?"),
        (("chain",), "has no candidate `chain`"),
        (("top_k 0",), "input should be greater than 0, got 0\nhint: ratio = 0.001"),
        (("top_k 1 2",), "can't read the candidate `top_k 1 2`\nhint: write a codec and at most one number"),
    ],
)
def test_all_candidates_are_built_before_one_is_chosen(candidates, expected):
    with pytest.raises(QuorateError) as error:
        Exchange(Adaptive(candidates=candidates))
    assert expected in str(error.value)


def test_a_codec_before_it_is_refused():
    with pytest.raises(Incompatible, match="adaptive chooses the whole compression of an update"):
        Adaptive().wire(MessageProperties(l2_bound=1.0))
    assert Adaptive().wire(MessageProperties(l2_bound=math.inf)) == MessageProperties()
