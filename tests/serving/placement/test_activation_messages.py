"""What tiers send each other of a model's activations."""

from __future__ import annotations

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.serving.placement.activation_messages import build_activation_exchange, encode_and_decode, sent_bytes


def test_int8_sends_a_byte_for_each_number_and_leaves_integers():
    x = (torch.randn(1, 3, 1024), torch.arange(5)[None])
    assert sent_bytes(build_activation_exchange("int8"), x) == 3 * (1024 + 4) + 5 * 8
    assert sent_bytes(build_activation_exchange(None), x) == 3 * 4096 + 5 * 8
    activations, tokens = encode_and_decode(build_activation_exchange("int8"), x)
    assert 0 < float((activations - x[0]).abs().max()) <= float(x[0].abs().max()) / 127
    assert torch.equal(tokens, x[1])


def test_what_arrives_does_not_depend_on_other_samples():
    exchange, x = build_activation_exchange("int8"), torch.randn(4, 100) * torch.tensor([[1.0], [100.0], [0.0], [1e-3]])
    assert torch.equal(encode_and_decode(exchange, x)[3:], encode_and_decode(exchange, x[3:]))


@pytest.mark.parametrize("name", ["error_feedback", "power_sgd", "count_sketch"])
def test_codecs_of_updates_are_refused(name):
    with pytest.raises(RecipeError, match="is not for single tensors of activations"):
        build_activation_exchange(name)


def test_an_unknown_codec_is_refused():
    with pytest.raises(RecipeError, match="there is no codec `int9`\nhint: did you mean `int8`"):
        build_activation_exchange("int9")
