from __future__ import annotations

from math import e, log2, pi, sqrt

import pytest
import torch

from quorate.core.messages import size_in_bytes
from quorate.loops.step import codes
from quorate.programs.rounds.messages import InvalidMessage
from tests.tiny import randn

HOST = torch.device("cpu")


@pytest.mark.parametrize("entries", [0, 1, 1023, 1025, 5000])
def test_a_message_and_its_residual_add_up_to_the_vector(entries):
    vector = randn(entries)
    residual = vector.clone()
    message = codes.take(residual, 0.5)
    assert all(len(own) <= len(like) for own, like in zip(message, codes.describe(entries), strict=True))
    assert torch.allclose(codes.decode(message, entries, HOST) + residual, vector, atol=1e-6)
    assert (residual.abs() <= 0.25 + 1e-6).all()


def test_a_huge_entry_is_not_clipped():
    vector = randn(3000)
    vector[5] = 1e6
    assert codes.decode(codes.take(vector, 0.5), 3000, HOST)[5] == pytest.approx(1e6)


def test_normal_entries_take_about_the_bits_of_their_entropy():
    vector = randn(1 << 17)
    spacing = codes.choose_spacing(codes.measure(vector), len(vector))
    entropy = log2(sqrt(2 * pi * e * (1 + spacing**2 / 12)) / spacing)
    assert 8 * size_in_bytes(codes.take(vector, spacing)) / len(vector) < 1.2 * entropy


def test_a_message_of_another_length_or_without_a_code_is_refused():
    content, spacings = codes.take(randn(100), 0.5)
    for message, entries in (
        ((content, spacings), 99),
        ((content, spacings), 101),
        ((content * 0 + 255, spacings), 100),
    ):
        with pytest.raises(InvalidMessage):
            codes.decode(message, entries, HOST)
