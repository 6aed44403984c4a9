"""Shamir's secret sharing: any t of n shares reveal a secret, and fewer than t reveal nothing about it.

The secret is the value at 0 of a random polynomial of degree t - 1 over a prime field; the shares are its values at
other points. Source: Shamir, "How to share a secret", Communications of the ACM 22(11), 1979.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from math import prod
from operator import mul

from quorate.core.errors import DataError

SECRET_BYTES = 32
SHARE_BYTES = 33
PRIME = 2**256 + 297
"""The smallest prime above all secrets."""
_COEFFICIENT_BYTES = 48  # 128 bits more than the prime has, so that the remainder is uniform


def split(secret: bytes, threshold: int, points: Sequence[int], random: Callable[[int], bytes]) -> list[bytes]:
    """Return the shares of a secret of 32 bytes, one for each point.

    Args:
        threshold: number of shares that reveal the secret.
        points: the evaluation points: distinct integers, at least 1.
        random: function that returns n random bytes.
    """
    drawn = random(_COEFFICIENT_BYTES * (threshold - 1))
    coefficients = [int.from_bytes(secret, "little")]
    coefficients += [
        int.from_bytes(drawn[start : start + _COEFFICIENT_BYTES], "little") % PRIME
        for start in range(0, len(drawn), _COEFFICIENT_BYTES)
    ]
    return [
        (sum(map(mul, coefficients, _powers(point, threshold))) % PRIME).to_bytes(SHARE_BYTES, "little")
        for point in points
    ]


def combine(shares: Mapping[int, bytes]) -> bytes:
    """Reconstruct the secret from a threshold number of shares, keyed by their evaluation points.

    Raises:
        DataError: if the shares belong to different secrets, or have been altered; it is not always noticed.
    """
    weights = _lagrange_weights(tuple(shares))
    parts = (int.from_bytes(share, "little") * weight for share, weight in zip(shares.values(), weights, strict=True))
    secret = sum(parts) % PRIME
    if secret >= 1 << 8 * SECRET_BYTES:
        raise DataError("the shares belong to different secrets, or have been altered")
    return secret.to_bytes(SECRET_BYTES, "little")


@lru_cache(maxsize=256)
def _powers(point: int, count: int) -> list[int]:
    """Return the first `count` powers of a point modulo the prime, starting with exponent 0."""
    return [pow(point, exponent, PRIME) for exponent in range(count)]


@lru_cache(maxsize=16)
def _lagrange_weights(points: tuple[int, ...]) -> list[int]:
    """Return the Lagrange basis polynomials' values at 0."""
    product = prod(points)
    below = [point * prod([other - point for other in points if other != point]) for point in points]
    return [product * pow(each, -1, PRIME) % PRIME for each in below]
