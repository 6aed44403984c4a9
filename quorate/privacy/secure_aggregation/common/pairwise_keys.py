"""Keys for pairwise masks: the payloads that clients sign, and how two clients agree on a mask or a cipher."""

from __future__ import annotations

import struct
from dataclasses import dataclass

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from quorate.core.keys import KEY_BYTES, SIGNATURE_BYTES
from quorate.privacy.secure_aggregation import Refused

LABEL = b"quorate pairwise masks 1 "
KEYS = struct.Struct(f"{KEY_BYTES}s{KEY_BYTES}s{KEY_BYTES}s{SIGNATURE_BYTES}s")  # see `Keys`


@dataclass(frozen=True)
class Keys:
    """A client's public keys of one round.

    Args:
        identity: the key that verifies the client's signatures.
        share: the key to which shares for this client are encrypted.
        mask: the key from which the masks shared with neighbours are derived.
        signature: the client's signature of `share` and `mask`.
    """

    identity: bytes
    share: bytes
    mask: bytes
    signature: bytes = b""

    def keys_payload(self, number: int, round: int) -> bytes:
        """Return the bytes that a client signs to authenticate its share and mask keys in a round."""
        return LABEL + b"keys" + struct.pack("<IQ", number, round) + self.share + self.mask

    def survivors_payload(self, stages: bytes) -> bytes:
        """Return the bytes that a client signs to confirm the survivors.

        They include the client's keys, which are new for each attempt.
        """
        return LABEL + b"survivors" + self.share + self.mask + stages


def public_key(private: bytes) -> bytes:
    """Return the X25519 public key for a private key."""
    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


def _derive_shared_key(private: bytes, public: bytes, label: bytes) -> bytes:
    """Derive the key that two clients share for the purpose `label`, by X25519 key agreement and HKDF."""
    try:
        shared = X25519PrivateKey.from_private_bytes(private).exchange(X25519PublicKey.from_public_bytes(public))
    except ValueError as error:
        raise Refused(f"{public.hex()} is not a valid public key") from error
    return HKDF(SHA256(), KEY_BYTES, None, LABEL + label).derive(shared)


def derive_mask_key(private: bytes, own: bytes, other: bytes) -> bytes:
    """Return the key of the mask that two clients share.

    Args:
        own: the public key of `private`.
        other: the other client's public key.
    """
    return _derive_shared_key(private, other, b"mask" + min(own, other) + max(own, other))


def cipher(private: bytes, public: bytes, direction: bytes) -> ChaCha20Poly1305:
    """Return the cipher for one message of shares between two clients.

    Its key is used only once, so the nonce may be constant.
    """
    return ChaCha20Poly1305(_derive_shared_key(private, public, b"shares" + direction))
