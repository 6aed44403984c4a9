"""Entries of sparse vectors: encoded, decoded, added."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import QuorateError
from quorate.core.messages import Ragged, size_in_bytes, validate_ragged
from quorate.core.node import GatheredMessages
from quorate.exchange.sparse_collectives import (
    TAGS,
    Entries,
    add_entries,
    decode_entries,
    encode_entries,
    encoded_bytes,
    like_entries,
    next_tag,
)
from tests.exchange.sparse_collectives.workers import given as update_of
from tests.tiny import simulate

lengths = st.integers(0, 60)
shares = st.sampled_from([0.0, 0.05, 0.5, 1.0])


def drawn(length, share, seed=0):
    x = update_of(seed, length, kept=share)
    indices = x.nonzero()[:, 0]
    return Entries(indices, x[indices]), x


def dense(part, length):
    return part.values.new_zeros(length).index_add(0, part.indices, part.values)


@given(length=lengths, share=shares, seed=st.integers(0, 99))
def test_entries_are_decoded_again_and_never_longer_than_dense(length, share, seed):
    part, x = drawn(length, share, seed)
    message = encode_entries(part, length)
    assert torch.equal(dense(decode_entries(message, length), length), x)
    assert size_in_bytes(message) == encoded_bytes(len(part.indices), length, 4) <= 4 * length
    most = like_entries(part.values, length)
    assert all(len(each) <= len(limit) for each, limit in zip(message, most, strict=True))


@given(length=lengths, one=shares, other=shares, seed=st.integers(0, 99))
def test_sums_are_those_of_dense_vectors_whichever_is_first(length, one, other, seed):
    (a, x), (b, y) = drawn(length, one, seed), drawn(length, other, seed + 100)
    total = add_entries(a, b, length)
    assert torch.equal(dense(total, length), x + y)
    assert torch.equal(total.indices, total.indices.unique())
    assert all(torch.equal(*pair) for pair in zip(total, add_entries(b, a, length), strict=True))


@given(
    values=st.integers(0, 80),
    coded=st.binary(max_size=300),
    length=lengths,
)
def test_damaged_entries_are_refused_or_stay_within_the_vector(values, coded, length):
    message = Ragged((torch.ones(values), torch.tensor(list(coded), dtype=torch.uint8)))
    try:
        part = decode_entries(message, length)
    except QuorateError:
        return
    assert len(part.indices) == len(part.values) <= length
    assert not len(part.indices) or 0 <= int(part.indices.min()) <= int(part.indices.max()) < length


def test_a_vector_too_long_to_be_declared_has_no_declared_limit():
    for length in (10, 1 << 27, 1 << 31):
        validate_ragged(like_entries(torch.ones(1), length), TAGS[0])


def test_tags_repeat_in_a_cycle_and_are_the_same_on_all_workers():
    async def program(node):
        seen = []
        for _ in range(len(TAGS) + 2):
            with next_tag(node) as tag:
                seen.append(tag)
        return seen

    for seen in simulate(program, 3):
        assert seen == [*TAGS, *TAGS[:2]]


def test_a_result_is_computed_again_for_a_worker_with_other_components():
    messages, made = GatheredMessages([(torch.ones(1),)]), []
    one, other = object(), object()
    for by in (one, one, other, one):
        messages.once(lambda: made.append(1), by)
    assert len(made) == 3
    with pytest.raises(ValueError, match="argument"):
        messages.once(lambda: None, one, other)
