"""Private set intersection by commutative encryption: several parties find the keys that all of them have.

Each party has a secret exponent. A key is hashed to a point of the curve P-256, and encrypted by multiplying the point
by the exponent. Encryptions commute: a key that all parties have encrypted is the same point in any order. So the
points of all parties can be compared, though no party can compute one by itself, not even from a guessed key.

- The list of each party is encrypted by all parties, one after the other, in an order that only its owner can relate to
  keys. The last one keeps it, and sends its points, sorted, to rank 0.
- Rank 0 intersects the lists, and sends the common points to all. Each rank looks up which entries of the list that it
  keeps are among them, and returns these places to the owner.

All parties learn the common keys, and how many keys each of the others has. Of more than two parties, rank 0 also
learns how many keys some of them have in common, but not which. The parties must follow the protocol (semi-honest) and
not collude with rank 0. A party that enters invented keys finds out which of them all others have.

P-256 has a prime order, and each received point is verified to be on it. An x-coordinate of Curve25519 may instead
belong to its twist, which no multiplication by an exponent changes: every encrypted key would reveal a bit of its hash.

The library `openmined-psi` is not used, because it supports only two parties, and tells only one of them the result.

Sources: Meadows, "A more efficient cryptographic matchmaking protocol for use in the absence of a continuously
available third party", IEEE Symposium on Security and Privacy 1986; Agrawal, Evfimievski and Srikant, "Information
sharing across private databases", SIGMOD 2003, section 3; for several parties, Vaidya and Clifton, "Secure set
intersection cardinality with application to association rule mining", Journal of Computer Security 2005, section 3.
Who compares the lists, and who looks up, is ours: it hides which keys only some of the parties have.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256

import torch
from cryptography.hazmat.primitives.asymmetric import ec
from torch import Tensor

from quorate.core import processors
from quorate.core.errors import RunError

POINT_BYTES = 32
MAX_KEYS = 1 << 26
"""The largest number of keys of a party."""
_CHUNK = 1000  # keys that a thread encrypts at a time
_CURVE = ec.SECP256R1()
_EVEN = b"\x02"  # a compressed point; a point and its negative have the same multiples, up to the sign


class KeyEncryption:
    """The secret exponent of a party, for one intersection. Points are x-coordinates, (n, 32), uint8."""

    def __init__(self) -> None:
        """Draw a new secret exponent for commutative encryption on the elliptic curve."""
        self._exponent = ec.generate_private_key(_CURVE)

    def encrypt(self, keys: Sequence[str]) -> tuple[Tensor, Tensor]:
        """Encrypt keys, and return the points in ascending order and each one's key index (n,).

        This order looks random to others.
        """
        points = _parallel_map(lambda key: self._exponent.exchange(ec.ECDH(), _hash_to_curve(key)), keys)
        order = sorted(range(len(points)), key=points.__getitem__)
        return _points_to_tensor([points[place] for place in order]), torch.tensor(order, dtype=torch.int64)

    def encrypt_again(self, points: Tensor) -> Tensor:
        """Add this party's encryption to points that other parties have encrypted, keeping their order.

        Raises:
            RunError: if a row is not a point on the curve.
        """
        try:
            rows = _points_to_bytes(points)
            return _points_to_tensor(
                _parallel_map(lambda each: self._exponent.exchange(ec.ECDH(), _decode_point(each)), rows)
            )
        except ValueError as error:
            raise RunError(
                "another party has sent data that are not encrypted row identifiers",
                "start all parties with the same version",
            ) from error


def _parallel_map[T](function: Callable[[T], bytes], rows: Sequence[T]) -> list[bytes]:
    """Apply a function to each row in a thread pool; `cryptography` releases the GIL while it multiplies."""
    chunks = [rows[first : first + _CHUNK] for first in range(0, len(rows), _CHUNK)]
    if len(chunks) < 2:
        return [function(row) for row in rows]
    with ThreadPoolExecutor(processors.available()) as threads:
        return [each for found in threads.map(lambda chunk: [function(row) for row in chunk], chunks) for each in found]


def common_points(lists: Sequence[Tensor]) -> Tensor:
    """Return the points (m, 32) that are in all lists, in ascending order."""
    first, *others = (set(_points_to_bytes(points)) for points in lists)
    return _points_to_tensor(sorted(first.intersection(*others)))


def common_mask(points: Tensor, common: Tensor) -> Tensor:
    """Return a boolean mask (n,) of the points that are among the common points."""
    held = set(_points_to_bytes(common))
    return torch.tensor([each in held for each in _points_to_bytes(points)], dtype=torch.bool)


def sorted_points(points: Tensor) -> Tensor:
    """Sort points in ascending order, which hides the order that their owner knows."""
    return _points_to_tensor(sorted(_points_to_bytes(points)))


def _hash_to_curve(key: str) -> ec.EllipticCurvePublicKey:
    """Hash a key to a point on the curve, incrementing a counter until the hash is valid (about half are)."""
    content, counter = key.encode(), 0
    while True:
        try:
            return _decode_point(sha256(b"quorate key %d " % counter + content).digest())
        except ValueError:
            counter += 1


def _decode_point(x: bytes) -> ec.EllipticCurvePublicKey:
    """Return the curve point with this x-coordinate and an even y; raise `ValueError` if there is none."""
    return ec.EllipticCurvePublicKey.from_encoded_point(_CURVE, _EVEN + x)


def _points_to_bytes(points: Tensor) -> list[bytes]:
    """Split a uint8 tensor (n, 32) of curve points into one byte string for each point."""
    content = points.contiguous().numpy().tobytes()
    return [content[start : start + POINT_BYTES] for start in range(0, len(content), POINT_BYTES)]


def _points_to_tensor(rows: Sequence[bytes]) -> Tensor:
    """Stack encoded curve points into a uint8 tensor (n, 32)."""
    if not rows:
        return torch.empty(0, POINT_BYTES, dtype=torch.uint8)
    return torch.frombuffer(bytearray().join(rows), dtype=torch.uint8).view(-1, POINT_BYTES)
