from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import QuorateError
from quorate.core.messages import RAGGED_BYTES, Ragged
from quorate.engines.processes.framing import Header, Payload, announced_framing, decode, encode

DTYPES = [torch.float32, torch.float64, torch.int64, torch.uint8, torch.bool]
lengths = st.sampled_from([0, 1, 2, 30, 200, 5000, 40_000])
tensors = st.tuples(st.sampled_from(DTYPES), lengths, st.sampled_from([(), (1,), (3,), (2, 2)])).map(
    lambda drawn: torch.randint(0, 2, (drawn[1], *drawn[2])).to(drawn[0])
)
messages = st.lists(tensors, min_size=1, max_size=5).map(tuple)


def transferred(message, like):
    """Return a message after encoding and decoding, with receive buffers that are longer than what was sent."""
    sent, payloads = encode(message, 3, 77)
    header = Header()
    header.tensor[: len(sent.tensor)] = sent.tensor
    tag, signature, *rows = header.numbers
    assert (tag, signature) == (3, 77)
    shapes, (in_header, expected) = announced_framing(rows, like, 1)
    assert tuple(payload for payload, _ in payloads) == expected
    assert header.buffer_sizes == tuple(payload.buffer_size for payload in expected)
    received = []
    for payload, content in payloads:
        assert len(content) == payload.size <= payload.buffer_size
        buffer = torch.full((payload.buffer_size,), 255, dtype=torch.uint8)
        buffer[: payload.size] = content
        received.append((payload, buffer))
    decoded = decode(header, received, in_header, shapes)
    header.tensor.fill_(255)  # it is reused
    return type(like)(decoded)


def assert_equal(one, other):
    assert len(one) == len(other)
    for a, b in zip(one, other, strict=True):
        assert (a.dtype, a.shape) == (b.dtype, b.shape)
        assert torch.equal(a, b)


@pytest.mark.integration
@given(message=messages)
def test_decoding_inverts_encoding(message):
    assert_equal(transferred(message, tuple(map(torch.zeros_like, message))), message)
    like = Ragged(torch.zeros(0, *tensor.shape[1:], dtype=tensor.dtype) for tensor in message)
    received = transferred(Ragged(message), like)
    assert isinstance(received, Ragged)
    assert_equal(received, message)


def test_a_large_tensor_is_not_copied_and_a_small_one_travels_in_the_header():
    large, clock = torch.randn(1_000_000), torch.tensor([5])
    _, payloads = encode((large, clock), 1, 0)
    assert [(payload, content.data_ptr()) for payload, content in payloads] == [
        (Payload((0,), 4_000_000, 4_000_000), large.data_ptr())
    ]
    assert encode((clock, torch.tensor(1.0)), 1, 0)[1] == []


def test_the_sizes_of_many_payloads_are_announced_as_far_as_there_is_room():
    for count, announced in [(500, (40_000,) * 500), (501, None)]:
        assert encode((torch.zeros(10_000),) * count, 1, 0)[0].buffer_sizes == announced


def test_transposed_tensors_are_transferred():
    message = (torch.arange(12.0).reshape(3, 4).t(), torch.arange(40_000.0).reshape(200, 200).t(), torch.tensor(True))
    assert_equal(transferred(message, message), message)


@pytest.mark.parametrize("rows", [(-1, 0), (1 + RAGGED_BYTES, 0), ((1 << 28) + 1, 0), (0, (1 << 63) - 1), (1, 1 << 40)])
def test_sizes_are_checked_before_memory_is_allocated(rows):
    with pytest.raises(QuorateError, match=r"rank 4 sent float32\[\*\], float32\[\*, 0\] with"):
        announced_framing([*rows, 0, 0, 0, 0], Ragged((torch.zeros(0), torch.zeros(0, 0))), 4)
