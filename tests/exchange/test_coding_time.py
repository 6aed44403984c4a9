from __future__ import annotations

import pytest
import torch

from quorate.exchange.codecs import Plain
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.power_sgd import PowerSgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.coding_time import decoding_seconds, encoding_seconds


def test_a_codec_takes_time_for_its_call_and_for_each_entry():
    assert encoding_seconds(TopK(0.01), 10**6) == pytest.approx(220e-6 + 1.7e-3)
    assert decoding_seconds(TopK(0.01), 10**6) == pytest.approx(70e-6 + 10**4 * 50e-9)


def test_the_second_codec_of_a_chain_handles_what_the_first_one_emits():
    chain, d = Chain((TopK(0.01), Int8())), 10**6
    assert encoding_seconds(chain, d) == encoding_seconds(TopK(0.01), d) + encoding_seconds(Int8(), d // 100)
    assert decoding_seconds(chain, d) == decoding_seconds(TopK(0.01), d) + decoding_seconds(Int8(), d // 100)


def test_error_feedback_adds_a_pass_over_the_residual():
    assert encoding_seconds(ErrorFeedback(Int8()), 10**6) - encoding_seconds(Int8(), 10**6) == pytest.approx(1.03e-3)
    assert decoding_seconds(ErrorFeedback(Int8()), 10**6) == decoding_seconds(Int8(), 10**6)


def test_whole_updates_take_no_time_and_codecs_with_collectives_decode_while_they_encode():
    assert encoding_seconds(Identity(), 10**6) == decoding_seconds(Identity(), 10**6) == 0
    assert decoding_seconds(PowerSgd(), 10**6) == 0 < encoding_seconds(PowerSgd(), 10**6)


def test_user_codec_gets_the_default_encoding_time():
    class Own(Plain):
        def emits(self, like):
            return (torch.empty_like(like),)

    assert encoding_seconds(Own(), 1000) == pytest.approx(220e-6 + 2.6e-6)
