"""Files of workers' signing keys; `quorate/core/keys.py` signs and encrypts. Needs the extra `proofs`."""

from __future__ import annotations

from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from quorate.core.errors import DataError
from quorate.core.files import read_bounded, require_private, write_atomically
from quorate.core.keys import KEY_BYTES as _KEY_BYTES
from quorate.core.keys import Signer


def create(path: Path) -> Signer:
    """Create a worker's private key, and write it to a file that only its owner can read.

    Raises:
        DataError: if the file exists; it is never overwritten.
    """
    if path.exists():
        raise DataError(f"`{path}` already exists", "name another file, or use the key in this one")
    key = Ed25519PrivateKey.generate().private_bytes_raw()
    write_atomically(path, key.hex().encode() + b"\n", private=True)
    return Signer(key)


def load(path: Path | str) -> Signer:
    """Read a worker's private key; see `read_key`."""
    return Signer(read_key(Path(path)))


def read_key(path: Path) -> bytes:
    """Read a private key of 32 bytes.

    Raises:
        DataError: if the file is missing, is not a key, or other users can read it.
    """
    text = read_bounded(path, 4 * _KEY_BYTES, "key", links=True)
    require_private(path)
    try:
        key = bytes.fromhex(text.decode("ascii").strip())
    except ValueError:
        key = b""
    if len(key) != _KEY_BYTES:
        raise DataError(
            f"`{path}` is not a key, which has {2 * _KEY_BYTES} hexadecimal digits", "quorate proof key FILE"
        )
    return key
