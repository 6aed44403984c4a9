from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import RunError
from quorate.core.keys import KEY_BYTES, Unsealer
from quorate.privacy.group_masks import SEALED_SECRET_BYTES, agree_on_key, pair_keys, public_key, seal_to_all
from tests.tiny import randn


def members(count=3):
    own = [Unsealer(bytes([7 + index]) * KEY_BYTES) for index in range(count)]
    return own, [each.public for each in own]


def secret(index):
    return bytes([100 + index]) * KEY_BYTES


def pairs(groups):
    keys = [bytes([group + 1]) * KEY_BYTES for group in range(groups)]
    publics = [public_key(key) for key in keys]
    return [pair_keys(key, group, publics) for group, key in enumerate(keys)]


def test_all_members_agree_on_a_key_that_depends_on_each_secret():
    own, publics = members()
    sealed = [seal_to_all(secret(index), publics) for index in range(3)]
    keys = {agree_on_key(each, publics, sealed) for each in own}
    others = {agree_on_key(own[0], publics, [*sealed[:2], seal_to_all(secret(5), publics)])}
    assert len(keys) == len(others) == len(keys | others) - 1 == 1


@pytest.mark.integration
@given(
    spoilt=st.lists(st.sampled_from(range(3)), min_size=1, max_size=3, unique=True),
    how=st.sampled_from(["zeros", "another secret", "swapped", "short", "none"]),
)
def test_a_malicious_member_can_t_make_honest_ones_disagree(spoilt, how):
    """The last member sends something else to some of the three."""
    own, publics = members()
    sealed = [seal_to_all(secret(index), publics) for index in range(3)]
    parts = [sealed[2][place : place + SEALED_SECRET_BYTES] for place in range(0, 3 * SEALED_SECRET_BYTES, 80)]
    other = seal_to_all(secret(9), publics)
    for index in spoilt:
        place = index * SEALED_SECRET_BYTES
        another = other[place : place + SEALED_SECRET_BYTES]
        parts[index] = {"zeros": bytes(80), "another secret": another, "swapped": parts[index - 1]}.get(how, b"")
    sealed[2] = b"" if how == "none" else b"".join(parts)
    first, second = (agree_on_key(each, publics, sealed) for each in own[:2])
    assert first == second


def test_an_invalid_public_key_harms_its_owner_only():
    own, publics = members()
    publics[2] = bytes(KEY_BYTES)
    sealed = [seal_to_all(secret(index), publics) for index in range(2)]
    assert agree_on_key(own[0], publics, [*sealed, b""]) == agree_on_key(own[1], publics, [*sealed, b""])


def test_altered_messages_are_found():
    own, publics = members()
    with pytest.raises(RunError, match="no member of the group has sent a valid secret"):
        agree_on_key(own[0], publics, [bytes(240)] * 3)


def test_an_invalid_key_of_a_group_is_refused():
    with pytest.raises(RunError, match="group 1 sent an invalid public key"):
        pair_keys(secret(0), 0, [public_key(secret(0)), bytes(KEY_BYTES)])


@pytest.mark.integration
@given(groups=st.integers(2, 6), dtype=st.sampled_from([torch.int8, torch.int16, torch.int32, torch.int64]))
def test_masks_cancel_in_the_sum_of_all_groups_only(groups, dtype):
    words = (randn(groups, 40) * 20).to(dtype)
    protected = [each.masks(range(groups), "a", 1).add(row) for each, row in zip(pairs(groups), words, strict=True)]
    assert torch.equal(sum(protected), words.sum(0, dtype=dtype))
    assert all(not torch.equal(one, other) for one, other in zip(protected, words, strict=True))
    assert groups == 2 or not torch.equal(sum(protected[1:]), words[1:].sum(0, dtype=dtype))


def test_each_purpose_has_its_own_masks():
    one, zeros = pairs(3)[0], torch.zeros(8, dtype=torch.int32)
    streams = {
        tuple(one.masks(groups, *purpose).add(zeros).tolist())
        for groups in (range(3), (0, 2))
        for purpose in (("a", 1), ("a", 2), ("b", 1), ("a", "1"))
    }
    assert len(streams) == 8
