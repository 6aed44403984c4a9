"""SHA-256 digests of tensors and JSON values: 32 bytes, equal only if the values are bit-identical."""

from __future__ import annotations

import hashlib
import json
from typing import Any

from torch import Tensor

from quorate.core.messages import describe_message
from quorate.core.tensor_files import iterate_bytes

DIGEST_BYTES = 32


def tensor_digest(tensor: Tensor) -> bytes:
    """Return the SHA-256 digest of a tensor's dtype, shape and bits, in little-endian order.

    Args:
        tensor: a tensor of any shape and dtype; it is copied to the CPU in chunks. 0.0 and -0.0 differ.
    """
    hashed = hashlib.sha256(describe_message((tensor,)).encode())
    for piece in iterate_bytes(tensor):
        hashed.update(piece)
    return hashed.digest()


def digest_of_json(value: Any) -> bytes:
    """Return the SHA-256 digest of a JSON value, whatever the order of its keys."""
    return hashlib.sha256(json.dumps(value, sort_keys=True, separators=(",", ":")).encode()).digest()
