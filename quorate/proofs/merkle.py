"""Merkle trees: one digest commits to a whole list, and a short opening proves that an entry is at its position.

A leaf is the SHA-256 digest of a zero byte and its content, an inner node that of a one byte and its two children, so
that no leaf can be mistaken for a node. The last node of a level without a sibling moves up unchanged.

Source: Laurie, Messeri and Stradling, "Certificate Transparency Version 2.0", RFC 9162, sections 2.1.1 and 2.1.3.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from quorate.core.digests import DIGEST_BYTES

EMPTY = hashlib.sha256(b"").digest()
"""The root of an empty list."""


def leaf(*parts: bytes) -> bytes:
    """Hash content into a Merkle leaf; each part must have a fixed length, so that boundaries are unambiguous."""
    return hashlib.sha256(b"\0" + b"".join(parts)).digest()


def _hash_children(left: bytes, right: bytes) -> bytes:
    return hashlib.sha256(b"\1" + left + right).digest()


class Merkle:
    """The tree over a list of leaves.

    Args:
        leaves: see `leaf`.
    """

    def __init__(self, leaves: Sequence[bytes]) -> None:
        self._levels = [list(leaves)]
        while len(below := self._levels[-1]) > 1:
            pairs = [_hash_children(below[i], below[i + 1]) for i in range(0, len(below) - 1, 2)]
            self._levels.append(pairs + below[len(pairs) * 2 :])

    @property
    def root(self) -> bytes:
        """The digest that commits to the list; the length of the list must be known as well."""
        return self._levels[-1][0] if self._levels[-1] else EMPTY

    def opening(self, index: int) -> list[bytes]:
        """Return the proof that a leaf is at an index, from 0: the siblings on the path to the root."""
        if not 0 <= index < len(self._levels[0]):
            raise IndexError(f"there is no leaf {index} of {len(self._levels[0])}")
        siblings = []
        for level in self._levels[:-1]:
            if (sibling := index ^ 1) < len(level):
                siblings.append(level[sibling])
            index //= 2
        return siblings


def root_from_opening(leaf: bytes, index: int, count: int, opening: Sequence[bytes]) -> bytes | None:
    """Compute the root of a tree of `count` leaves from one leaf, its index and its opening; None if malformed.

    The caller compares the result with the root that was committed to.
    """
    if not 0 <= index < count or any(len(each) != DIGEST_BYTES for each in opening):
        return None
    node, siblings = leaf, list(reversed(opening))
    last = count - 1
    while last:
        if index ^ 1 <= last:
            if not siblings:
                return None
            sibling = siblings.pop()
            node = _hash_children(sibling, node) if index % 2 else _hash_children(node, sibling)
        index, last = index // 2, last // 2
    return None if siblings else node
