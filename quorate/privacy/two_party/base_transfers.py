"""Base oblivious transfers of random keys, from Diffie-Hellman on the curve P-256.

For each transfer, the receiver sends two points. It knows the discrete logarithm of the one that it chooses; the other
one has a random x-coordinate. Both are uniformly distributed, so the sender can't tell them apart. This is secure only
against a semi-honest receiver: one that generates both points with their logarithms learns both keys.

Source: Even, Goldreich and Lempel, "A randomized protocol for signing contracts", CACM 1985, with the oblivious key
generation of Gertner et al., "The relationship between public key encryption and oblivious transfer", FOCS 2000.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256

import numpy as np
import torch
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from quorate.core.errors import RunError
from quorate.privacy.private_prediction.shares import Stream
from quorate.privacy.two_party.channel import SAME_VERSION, Array, Channel, Steps

_CURVE = ec.SECP256R1()
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_POINT_BYTES = 33


def send_keys(channel: Channel, random: Stream, count: int) -> Steps[list[tuple[bytes, bytes]]]:
    """Run `count` oblivious transfers as the sender, and return the pairs of 32-byte keys.

    The receiver learns one key of each pair.
    """
    secret = _draw_private_key(random)
    own = _encode_point(secret.public_key())
    channel.write(np.frombuffer(own, np.uint8))
    yield
    pairs = []
    for index, points in enumerate(channel.read((count, 2, _POINT_BYTES), np.uint8)):
        first, second = (
            _derive_key(index, own, point, secret.exchange(ec.ECDH(), _decode_point(point)))
            for point in map(bytes, points)
        )
        pairs.append((first, second))
    return pairs


def receive_keys(channel: Channel, random: Stream, choices: Array) -> Steps[list[bytes]]:
    """Run oblivious transfers as the receiver, and return the selected keys.

    Each bit of `choices` (count,) selects one key from its pair.
    """
    yield
    encoded = bytes(channel.read((_POINT_BYTES,), np.uint8))
    sender, keys = _decode_point(encoded), []
    for index, choice in enumerate(choices):
        secret = _draw_private_key(random)
        chosen, other = _encode_point(secret.public_key()), _draw_point(random)
        channel.write(np.frombuffer(other + chosen if choice else chosen + other, np.uint8))
        keys.append(_derive_key(index, encoded, chosen, secret.exchange(ec.ECDH(), sender)))
    return keys


def draw_bytes(random: Stream, count: int) -> Array:
    """Return the next bytes (count,) of a stream, uint8."""
    return random.read((count,), torch.uint8).numpy()


def _draw_private_key(random: Stream) -> ec.EllipticCurvePrivateKey:
    number = int.from_bytes(bytes(draw_bytes(random, 48)))  # 128 spare bits make the remainder uniform
    return ec.derive_private_key(number % (_ORDER - 1) + 1, _CURVE)


def _draw_point(random: Stream) -> bytes:
    """Return a uniformly random point whose discrete logarithm nobody knows."""
    while True:
        drawn = bytes(draw_bytes(random, _POINT_BYTES))
        with suppress(ValueError):  # half of all numbers are no x-coordinate
            point = ec.EllipticCurvePublicKey.from_encoded_point(_CURVE, bytes([2 + drawn[0] % 2]) + drawn[1:])
            return _encode_point(point)


def _encode_point(point: ec.EllipticCurvePublicKey) -> bytes:
    """Serialise a curve point in compressed X9.62 format."""
    return point.public_bytes(Encoding.X962, PublicFormat.CompressedPoint)


def _decode_point(encoded: bytes) -> ec.EllipticCurvePublicKey:
    """Parse an encoded point; raise `RunError` if it is not on the curve P-256."""
    try:
        return ec.EllipticCurvePublicKey.from_encoded_point(_CURVE, encoded)
    except ValueError:
        raise RunError("the other party has sent a point that is not on the curve P-256", SAME_VERSION) from None


def _derive_key(index: int, sender: bytes, receiver: bytes, shared: bytes) -> bytes:
    """Hash a transfer's index, both parties' points and their shared secret into a 32-byte key."""
    return sha256(b"quorate base transfer" + index.to_bytes(4) + sender + receiver + shared).digest()
