"""A tweakable circular correlation-robust hash from fixed-key AES: H(x, i) = AES(AES(x) ^ i) ^ AES(x).

A block of 128 bits is the last dimension, of length 2, of a uint64 array.

An attacker can try each guess against all hashes that share an AES key: with 2^n of them, the security is about 128 - n
bits. So the key changes for each circuit and each piece of a product, and n does not grow with the number of inputs: it
is about 22 for MNIST's 2NN, which leaves about 106 bits.

Source: Guo, Katz, Wang and Yu, "Efficient and secure multiparty computation from fixed-key block ciphers", IEEE S&P
2020, section 7.4 (TMMO).
"""

from __future__ import annotations

from hashlib import sha256
from math import prod

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from quorate.privacy.two_party.channel import Array

KEY_BYTES = 16


class BlockHash:
    """The hash function of one session. Both parties must make the same calls of `hash` and `renew_key`.

    Args:
        key: The first AES key, of 16 bytes. It is public, and new in each session.
    """

    def __init__(self, key: bytes) -> None:
        self._used_tweaks = 0
        self._use_key(key)

    def renew_key(self) -> None:
        """Change to the next AES key. Keys are public, so both parties derive it without a message."""
        self._use_key(sha256(self._key).digest()[:KEY_BYTES])

    def _use_key(self, key: bytes) -> None:
        """Store the key, and create the AES-ECB encryptor that the hash uses."""
        self._key, self._encryptor = key, Cipher(algorithms.AES(key), modes.ECB()).encryptor()

    def permute(self, blocks: Array) -> Array:
        """Return the AES encryption of each block of an array (..., 2)."""
        source = np.ascontiguousarray(blocks)
        target = np.empty(source.size + 2, np.uint64)  # `update_into` asks for room for one more block
        self._encryptor.update_into(source.reshape(-1).view(np.uint8).data, target.view(np.uint8).data)
        return target[:-2].reshape(source.shape)

    def hash(self, *alternatives: Array) -> list[Array]:
        """Hash each block with a tweak that no earlier call has used.

        Args:
            alternatives: Arrays (..., 2) of the same shape. Blocks at the same position get the same tweak: the owner
                hashes both labels of a wire, and the client the one that it has.
        """
        shape = alternatives[0].shape
        count = prod(shape[:-1])
        tweaks = np.zeros((count, 2), np.uint64)
        tweaks[:, 0] = np.arange(self._used_tweaks + 1, self._used_tweaks + count + 1, dtype=np.uint64)
        self._used_tweaks += count
        return [self.finish(self.permute(blocks), tweaks.reshape(shape)) for blocks in alternatives]

    def finish(self, permuted: Array, tweaks: Array) -> Array:
        """Return H(x, i) from AES(x) and the tweaks i, which are broadcast against each other."""
        hashed = self.permute(permuted ^ tweaks)
        hashed ^= permuted
        return hashed

    def expand(self, permuted: Array, start: int, stop: int) -> Array:
        """Return the blocks `start` to `stop` of the pseudorandom streams of secret seeds, as (stop - start, n, 2).

        Block i of a stream has the tweak (i, i), which `hash` never uses.

        Args:
            permuted: The result (n, 2) of `permute` for the seeds.
        """
        return self.finish(permuted, np.arange(start, stop, dtype=np.uint64)[:, None, None])


def keep_where(bits: Array, blocks: Array) -> Array:
    """Return the blocks (..., 2) where the bits (...) are 1, and zeros elsewhere."""
    kept: Array = np.stack((bits * blocks[..., 0], bits * blocks[..., 1]), axis=-1)
    return kept
