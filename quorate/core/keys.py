"""Signatures and encryption to a public key.

Ed25519 signs; X25519, HKDF-SHA256 and ChaCha20-Poly1305 encrypt. Needs the package `cryptography`, which the extras
`federation` and `proofs` install.
"""

from __future__ import annotations

from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from quorate.core.errors import DataError

KEY_BYTES = 32
SIGNATURE_BYTES = 64
_TAG_BYTES = 16


class Signer:
    """A private key that signs.

    Args:
        private: the private key, 32 bytes.
    """

    def __init__(self, private: bytes) -> None:
        """Load an Ed25519 signing key from its raw bytes."""
        self._key = Ed25519PrivateKey.from_private_bytes(private)

    @property
    def public(self) -> bytes:
        """The public key, 32 bytes, which identifies its owner."""
        return self._key.public_key().public_bytes_raw()

    def sign(self, content: bytes) -> bytes:
        """Return the signature of a content, 64 bytes."""
        return self._key.sign(content)


def is_signed(public: bytes, content: bytes, signature: bytes) -> bool:
    """Return whether a signature of a content is valid for a public key."""
    try:
        Ed25519PublicKey.from_public_bytes(public).verify(signature, content)
    except (InvalidSignature, ValueError):
        return False
    return True


class Unsealer:
    """A private key that decrypts what was encrypted to its public key.

    Args:
        private: the private key, 32 bytes; None: generate a new key.
    """

    def __init__(self, private: bytes | None = None) -> None:
        """Load an X25519 decryption key from its raw bytes, or generate a new key if none is given."""
        self._key = X25519PrivateKey.generate() if private is None else X25519PrivateKey.from_private_bytes(private)

    @property
    def public(self) -> bytes:
        """The public key, 32 bytes."""
        return self._key.public_key().public_bytes_raw()

    @property
    def private(self) -> bytes:
        """The private key, 32 bytes."""
        return self._key.private_bytes_raw()

    def open(self, sealed: bytes, label: bytes) -> bytes:
        """Decrypt a sealed content.

        Args:
            label: the associated data with which it was sealed.

        Raises:
            DataError: if it was encrypted to another key or with another label, or has been altered.
        """
        try:
            sender = X25519PublicKey.from_public_bytes(sealed[:KEY_BYTES])
            key = _cipher_key(self._key.exchange(sender), sealed[:KEY_BYTES], self.public)
            return ChaCha20Poly1305(key).decrypt(bytes(12), sealed[KEY_BYTES:], label)
        except (InvalidTag, ValueError) as error:
            raise DataError("it was encrypted to another key, or has been altered") from error


def seal(content: bytes, public: bytes, label: bytes, ephemeral: bytes | None = None) -> bytes:
    """Encrypt bytes to a public key; the result is 48 bytes longer.

    Args:
        label: associated data: the content can only be decrypted with the same label.
        ephemeral: 32 secret bytes to be used for this content and public key only; the same bytes give the same result.
            None: fresh random bytes.

    Raises:
        ValueError: if the public key is invalid.
    """
    private = X25519PrivateKey.generate() if ephemeral is None else X25519PrivateKey.from_private_bytes(ephemeral)
    sender = private.public_key().public_bytes_raw()
    key = _cipher_key(private.exchange(X25519PublicKey.from_public_bytes(public)), sender, public)
    # The nonce may be constant, because every content has its own key.
    return sender + ChaCha20Poly1305(key).encrypt(bytes(12), content, label)


SEALED_BYTES = KEY_BYTES + _TAG_BYTES
"""The number of bytes that sealing adds to a content."""


def _cipher_key(shared: bytes, sender: bytes, receiver: bytes) -> bytes:
    """Derive the symmetric key from an X25519 shared secret and both public keys."""
    return HKDF(SHA256(), KEY_BYTES, None, b"quorate proof sealing" + sender + receiver).derive(shared)
