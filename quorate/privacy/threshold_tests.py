"""Tests whether counts that are summed over sites reach a threshold, so that the server learns only pass or fail.

The sites share a key that the server lacks. For each total t with which a test would pass, their messages add up to
token + r (total - t) in a prime field, where the token, the factor r and the order of the t follow from the key. So the
server finds the token if the test passes, and otherwise only random numbers. It can show the token to the sites as
proof.

This is a conditional disclosure of secrets (Gertner, Ishai, Kushilevitz and Malkin, "Protecting data privacy in private
information retrieval schemes", STOC 1998). A server that gets the key from one site can read all sites' capped counts.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

type Integers = NDArray[np.int64]
type Floats = NDArray[np.float64]

TOKEN_SIZE = 2
"""The number of field elements in a token, which has 52 bits. As many zeros before it let the server recognise it."""
PROOF_SHAPE = (TOKEN_SIZE,)
"""The shape of a proof that tests have passed."""

_PRIME = 2**26 - 5  # two elements fit into a float64
_ELEMENTS = 2 * TOKEN_SIZE


class Counts(NamedTuple):
    """One site's part of some tests. A test passes if its pooled count reaches `least`, or if no site requires that.

    Args:
        counts: The site's count for each test.
        least: The threshold, which is the same at all sites.
        is_required: Whether the site requires each test's threshold to be reached.
    """

    counts: Integers
    least: int
    is_required: NDArray[np.bool_]


def compute_message_shape(tests: int, steps: int, sites: int) -> tuple[int, int, int]:
    """Return the shape of a site's message, if at most `sites` sites count from 0 to `steps` each."""
    totals = steps * sites
    return tests, totals + 1, _ELEMENTS // 2


def encode_counts(own: Counts, steps: int, slots: int, key: bytes, place: int, sites: int) -> Floats:
    """Return a site's message (tests, slots, 2), which is uniformly random for anybody without the key.

    Args:
        steps: The largest number that a site contributes. If `least` is larger, counts are rounded down to larger
            units, so that a test may fail although it should pass. With 1, counts are 0 or 1, and are not rounded.
        key: A secret of the sites that is used for these tests and counts only.
        place: The site's position among the `sites` sites that take part.
    """
    tests = own.counts.size
    unit = math.ceil(own.least / steps) if steps > 1 else 1
    threshold = math.ceil(own.least / unit)
    capped = np.minimum(own.counts.reshape(-1, 1) // unit, min(threshold, steps))

    slot = (np.arange(slots) + _draw(key, "order", (tests, 1))) % slots
    passing_total = threshold + slot - 1 if place == 0 else 0
    distance = np.where(slot == 0, own.is_required.reshape(-1, 1), capped - passing_total)

    secrets = np.zeros((tests, 1, _ELEMENTS), dtype=np.int64)
    secrets[:, :, TOKEN_SIZE:] = _draw(key, "tokens", (tests, 1, TOKEN_SIZE))
    return _hide_secrets(secrets, distance, key, place, sites)


def shuffle_counts(own: Counts, blocks: Integers, key: bytes) -> Counts:
    """Reorder the tests that have equal numbers in `blocks`, in the same secret way at all sites."""
    shape = own.counts.shape
    block = np.broadcast_to(blocks, shape).ravel()
    order = np.empty(len(block), dtype=np.int64)
    order[np.argsort(block, kind="stable")] = np.lexsort((_draw(key, "shuffle", block.shape), block))
    return Counts(own.counts.take(order).reshape(shape), own.least, own.is_required.take(order).reshape(shape))


def decode_verdicts(messages: Iterable[Floats]) -> tuple[NDArray[np.bool_], Integers]:
    """Return whether each test (tests,) has passed, and a proof (2,) that is valid if all have."""
    total = _add_messages(messages)
    is_token = np.asarray(~total[:, :, 0].any(axis=-1))
    tokens = total[np.arange(len(total)), is_token.argmax(axis=1), 1]
    return np.asarray(is_token.any(axis=1)), join_proofs(tokens)


def encode_two_sided(counts: Integers, threshold: int, key: bytes, place: int, sites: int) -> Floats:
    """Return a site's message (tests, threshold * sites + 1, 2) for tests whose failure has a token, too.

    The server can then prove all verdicts, and so can't steer a search by claiming that a test has failed.
    """
    tests = len(counts)
    slots = threshold * sites + 1
    totals = (np.arange(slots) + _draw(key, "order", (tests, 1))) % slots
    distance = np.minimum(counts[:, None], threshold) - totals * (place == 0)
    verdicts = (totals >= threshold).astype(np.int64)
    secrets = np.zeros((tests, slots, _ELEMENTS), dtype=np.int64)
    secrets[:, :, 0] = verdicts
    secrets[:, :, TOKEN_SIZE:] = _draw(key, "tokens", (tests, 2, TOKEN_SIZE))[np.arange(tests)[:, None], verdicts]
    return _hide_secrets(secrets, distance, key, place, sites)


def decode_two_sided(messages: Iterable[Floats]) -> tuple[NDArray[np.bool_], Integers]:
    """Return whether each test (tests,) has passed, and the proof (2,) of these verdicts."""
    total = _add_messages(messages)
    is_token = (total[:, :, 0, 0] <= 1) & (total[:, :, 0, 1] == 0)
    secrets = total[np.arange(len(total)), is_token.argmax(axis=1)]
    return secrets[:, 0, 0] == 1, join_proofs(secrets[:, 1])


def compute_two_sided_proof(key: bytes, has_passed: NDArray[np.bool_]) -> Integers:
    """Return the proof (2,) that the server has if two-sided tests with this key had these verdicts (tests,)."""
    tokens = _draw(key, "tokens", (len(has_passed), 2, TOKEN_SIZE))
    return join_proofs(np.where(has_passed[:, None], tokens[:, 1], tokens[:, 0]))


def compute_proof(key: bytes, tests: int) -> Integers:
    """Return the proof (2,) that the server has if all tests with this key have passed."""
    return join_proofs(_draw(key, "tokens", (tests, TOKEN_SIZE)))


def join_proofs(proofs: Integers) -> Integers:
    """Return one proof (2,) for several (n, 2)."""
    return np.asarray(proofs.sum(axis=0) % _PRIME)


def _hide_secrets(secrets: Integers, distance: Integers, key: bytes, place: int, sites: int) -> Floats:
    """Return a site's share of the secrets, which appear where the sites' distances (tests, slots) add up to 0."""
    shape = (*distance.shape, _ELEMENTS)
    message = distance[:, :, None] * _draw(key, "factors", shape)
    message += _draw(key, f"mask {place}", shape) - _draw(key, f"mask {(place + 1) % sites}", shape)
    if place == 0:
        message += secrets
    message %= _PRIME
    return np.asarray(message[:, :, ::2] * _PRIME + message[:, :, 1::2], dtype=np.float64)


def _add_messages(messages: Iterable[Floats]) -> Integers:
    """Return the field elements (tests, slots, 2, 2) of the sum of all sites' messages."""
    total: Integers = np.zeros((), dtype=np.int64)
    for message in messages:
        packed = np.nan_to_num(message).clip(0, _PRIME**2).astype(np.int64)
        total = total + np.stack(np.divmod(packed, _PRIME), axis=-1)
    return total % _PRIME


def _draw(key: bytes, purpose: str, shape: tuple[int, ...]) -> Integers:
    """Return pseudorandom field elements."""
    stream = hashlib.shake_256(hashlib.sha256(key).digest() + purpose.encode()).digest(8 * math.prod(shape))
    elements: Integers = (np.frombuffer(stream, dtype="<u8") % _PRIME).astype(np.int64).reshape(shape)
    return elements
