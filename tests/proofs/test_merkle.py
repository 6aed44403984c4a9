from __future__ import annotations

import hashlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.proofs.merkle import EMPTY, Merkle, leaf, root_from_opening


def slow_root(leaves: list[bytes]) -> bytes:
    """RFC 9162, section 2.1.1, word by word: split at the largest power of two that is smaller than the length."""
    if not leaves:
        return hashlib.sha256(b"").digest()
    if len(leaves) == 1:
        return leaves[0]
    k = 1
    while 2 * k < len(leaves):
        k *= 2
    return hashlib.sha256(b"\1" + slow_root(leaves[:k]) + slow_root(leaves[k:])).digest()


def leaves_of(count: int) -> list[bytes]:
    return [leaf(bytes([number % 256]), b"x") for number in range(count)]


@given(count=st.integers(0, 70))
def test_agrees_with_the_definition(count):
    assert Merkle(leaves_of(count)).root == slow_root(leaves_of(count))


@given(count=st.integers(1, 70), data=st.data())
def test_an_opening_proves_a_leaf_at_its_index_and_nothing_else(count, data):
    leaves = leaves_of(count)
    tree, index = Merkle(leaves), data.draw(st.integers(0, count - 1))
    opening = tree.opening(index)
    assert root_from_opening(leaves[index], index, count, opening) == tree.root
    assert root_from_opening(leaf(b"other"), index, count, opening) != tree.root
    elsewhere = data.draw(st.integers(-1, count))
    if elsewhere != index:
        assert root_from_opening(leaves[index], elsewhere, count, opening) != tree.root


@given(count=st.integers(1, 40), index=st.integers(-3, 50), opening=st.lists(st.binary(max_size=40), max_size=10))
def test_a_random_opening_proves_nothing(count, index, opening):
    assert root_from_opening(leaf(b"unknown"), index, count, opening) != Merkle(leaves_of(count)).root


def test_an_inner_node_is_no_leaf():
    leaves = leaves_of(4)
    inner = Merkle(leaves[:2]).root
    assert inner != leaf(leaves[0], leaves[1])


def test_a_missing_leaf_can_not_be_opened():
    assert Merkle([]).root == EMPTY
    with pytest.raises(IndexError, match="there is no leaf 3 of 3"):
        Merkle(leaves_of(3)).opening(3)
