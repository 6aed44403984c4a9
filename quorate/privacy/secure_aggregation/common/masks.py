"""Masks: the streams of AES-256 in counter mode, added to words."""

from __future__ import annotations

import numpy as np
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from quorate.privacy.secure_aggregation import Words

_BLOCK = 1 << 18  # bytes; streams are added while they are in the cache
_ZEROS = bytes(_BLOCK)


def add_mask(words: Words, key: bytes, factor: int = 1) -> None:
    """Add `factor` times the key's pseudorandom stream to the words in place; the stream continues across tensors.

    Args:
        words: contiguous integer tensors.
        key: 32 random bytes, used for nothing else.
    """
    encryptor = Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor()
    buffer = bytearray(_BLOCK + 15)  # the cipher wants room for one block more
    stream = np.frombuffer(buffer, dtype=np.uint8)
    for tensor in words:
        flat, size = tensor.view(-1), tensor.element_size()
        for start in range(0, len(flat), _BLOCK // size):
            part = flat[start : start + _BLOCK // size]
            count = len(part) * size
            encryptor.update_into(_ZEROS if count == _BLOCK else _ZEROS[:count], buffer)
            part.add_(torch.from_numpy(stream[:count]).view(tensor.dtype), alpha=factor)
