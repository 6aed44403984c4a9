from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import RunError
from quorate.core.messages import Ragged, size_in_bytes
from quorate.engines.processes.coroutines import completed_work
from quorate.engines.processes.packing import gather_ragged, pack, receive_buffer, type_signature, unpack
from tests.tiny import randn

DTYPES = [
    torch.float32,
    torch.float64,
    torch.float16,
    torch.bfloat16,
    torch.int64,
    torch.int32,
    torch.uint8,
    torch.bool,
]
shapes = st.lists(st.integers(0, 4), max_size=3).map(tuple)
tensors = st.tuples(st.sampled_from(DTYPES), shapes, st.integers(0, 10**6)).map(
    lambda drawn: torch.randint(0, 2, drawn[1], generator=torch.Generator().manual_seed(drawn[2])).to(drawn[0])
)
messages = st.lists(tensors, min_size=1, max_size=4).map(tuple)


@pytest.mark.integration
@given(message=messages)
def test_unpack_inverts_pack(message):
    packed, buffer = pack(message), receive_buffer(message)
    assert (packed.shape, packed.dtype) == (buffer.shape, buffer.dtype)
    assert size_in_bytes((packed,)) == size_in_bytes(message)
    for one, other in zip(unpack(buffer.copy_(packed), message), message, strict=True):
        assert (one.dtype, one.shape) == (other.dtype, other.shape)
        assert torch.equal(one, other)


def test_pack_reads_tensors_in_any_layout():
    x = torch.arange(12.0).reshape(3, 4)
    for message in ((x.t(),), (x.t(), x[:, ::2], x.expand(2, 3, 4))):
        assert all(map(torch.equal, unpack(pack(message).clone(), message), message))


def test_unpacked_tensors_own_their_memory():
    message = (torch.ones(3), torch.ones(2))
    packed = pack(message)
    first, _ = unpack(packed, message)
    packed.zero_()
    assert torch.equal(first, torch.ones(3))


@given(one=messages, other=messages)
def test_type_signatures_differ_if_shapes_or_dtypes_do(one, other):
    same = [(each.dtype, each.shape) for each in one] == [(each.dtype, each.shape) for each in other]
    assert (type_signature(one) == type_signature(other)) == same


def gathered(messages, like=None, forged_rows=None):
    """Gather on rank 0, with the other ranks' part in the two all-gathers computed from the definition."""
    rows = [(torch.tensor([len(tensor) for tensor in message]),) for message in messages]
    if forged_rows is not None:
        rows[-1] = (torch.tensor(forged_rows),)
    longest = max(sum(tensor.nbytes for tensor in message) for message in messages)

    def padded(message):
        raw = torch.cat([tensor.contiguous().reshape(-1).view(torch.uint8) for tensor in message])
        return (torch.cat([raw, torch.zeros(longest - len(raw), dtype=torch.uint8)]),)

    results = [rows, [padded(message) for message in messages]]
    sent = []

    def all_gather(message):
        sent.append(message)
        return completed_work(results[len(sent) - 1])

    received = gather_ragged(all_gather, messages[0], like).wait()
    assert torch.equal(sent[1][0], results[1][0][0])
    return received


@given(lengths=st.lists(st.tuples(st.integers(0, 5), st.integers(0, 7)), min_size=1, max_size=4))
def test_ragged_messages_are_gathered_by_padding(lengths):
    messages = [
        Ragged((randn(k, seed=k), torch.arange(m, dtype=torch.uint8), torch.arange(2 * k).reshape(k, 2)))
        for k, m in lengths
    ]
    for received, sent in zip(gathered(messages), messages, strict=True):
        assert isinstance(received, Ragged)
        assert all(torch.equal(a, b) and a.dtype == b.dtype for a, b in zip(received, sent, strict=True))


@pytest.mark.parametrize("rows", [[-1], [9], [1 << 40]])
def test_invalid_numbers_of_rows_are_refused_before_memory_is_allocated(rows):
    messages = [Ragged((randn(3),)), Ragged((randn(3),))]
    with pytest.raises(RunError, match=r"rank 1 sent float32\[\*\] with .* rows, but at most \[8\] are expected"):
        gathered(messages, Ragged((torch.empty(8, device="meta"),)), rows)
    with pytest.raises(RunError, match=r"rank 1 sent .*, but at most 1073741824 bytes are allowed"):
        gathered(messages, None, [1 << 40])
