"""SEAL's scheme BFV with ordinary keys, on tensors: integers modulo a prime are encrypted, added and decrypted.

The ring has dimension 4,096 and the coefficient modulus 109 bits, the limit of the Homomorphic Encryption Standard for
128 bits of security. Ciphertexts use one prime of 60 bits, and so take 16 bytes for each integer of 44 bits.

Decryption is right while the noise is below 2**15, half the ratio of that prime to the plaintext modulus. The noise of
a new ciphertext has a standard deviation of 15. That of the largest sum, 512 ciphertexts of weight 8, has 2,730: the
limit is 12 standard deviations away.

Keys and noise come from SEAL's generator, which is seeded by the operating system.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.privacy.homomorphic.seal import Context

RING = 4096
"""The number of integers in a ciphertext."""
PLAIN_BITS = 44
"""The bit length of the signed integers that the plaintext modulus can distinguish."""
PLAIN_MODULUS = 2**44 + 2**32 + 2**14 + 1
"""A prime that allows batching. It exceeds 2**44 by more than packed words borrow from each other."""
PUBLIC_KEY, SECRET_KEY, CIPHERTEXT = (2, 2, RING), (2, RING), (2, 1, RING)
"""The shapes of the int64 tensors of residues."""
_PRIME_BITS = (60, 49)


@cache
def load_context() -> Context:
    """Return SEAL's context for these parameters.

    Raises:
        RunError: if the extra `he` is not installed.
    """
    return Context("bfv", RING, _PRIME_BITS, PLAIN_MODULUS)


def generate_keys() -> tuple[Tensor, Tensor]:
    """Return a new public key and its secret key."""
    context = load_context()
    generator, public = context.seal.KeyGenerator(context.context), context.seal.PublicKey()
    generator.create_public_key(public)
    return context.to_tensor(public), context.to_tensor(generator.secret_key())


def encrypt(integers: Tensor, public: Tensor) -> Tensor:
    """Return the ciphertexts (count, 2, 1, `RING`) of integers (count, `RING`) in [0, `PLAIN_MODULUS`).

    Raises:
        DataError: if the public key is damaged.
    """
    context = load_context()
    seal = context.seal
    encryptor = seal.Encryptor(context.context, context.to_public_key(public))
    encoder, plaintext, ciphertext = seal.BatchEncoder(context.context), seal.Plaintext(), seal.Ciphertext()
    result = torch.empty(len(integers), *CIPHERTEXT, dtype=torch.int64)
    for target, row in zip(result, integers, strict=True):
        encoder.encode(row.tolist(), plaintext)
        encryptor.encrypt(plaintext, ciphertext)
        target.copy_(context.to_tensor(ciphertext))
    return result


def decrypt(ciphertexts: Tensor, secret: Tensor) -> Tensor:
    """Return the integers (count, `RING`) of ciphertexts, in [0, `PLAIN_MODULUS`).

    Raises:
        DataError: if the ciphertexts or the key are damaged.
    """
    context = load_context()
    seal = context.seal
    decryptor = seal.Decryptor(context.context, context.to_secret_key(secret))
    encoder, plaintext = seal.BatchEncoder(context.context), seal.Plaintext()
    result = torch.empty(len(ciphertexts), RING, dtype=torch.int64)
    for target, residues in zip(result.numpy(), ciphertexts, strict=True):
        decryptor.decrypt(context.to_ciphertext(residues), plaintext)
        target[:] = encoder.decode_uint64(plaintext)
    return result


class EncryptedSum:
    """A running weighted sum of tensors of ciphertexts.

    Args:
        count: The number of ciphertexts in each term.
    """

    def __init__(self, count: int) -> None:
        self._context = load_context()
        self._sums: list[Any] = [None] * count

    def add(self, ciphertexts: Tensor, weight: int = 1) -> None:
        """Add ciphertexts (count, 2, 1, `RING`), times a small positive weight.

        Raises:
            DataError: if they are not valid ciphertexts. The sum is unusable afterwards.
        """
        context = self._context
        if ciphertexts.shape != (len(self._sums), *CIPHERTEXT):
            raise DataError(f"expected {len(self._sums)} ciphertexts, got a tensor of shape {tuple(ciphertexts.shape)}")
        for place, residues in enumerate(ciphertexts):
            term, remaining = context.to_ciphertext(residues), weight
            if term.is_transparent():
                raise DataError("a ciphertext is not encrypted")
            if self._sums[place] is None:
                self._sums[place], remaining = term if weight == 1 else context.to_ciphertext(residues), weight - 1
            try:
                for _ in range(remaining):
                    context.evaluator.add_inplace(self._sums[place], term)
            except RuntimeError as error:  # SEAL refuses a result that anyone could read
                raise DataError("a ciphertext cancels those of other clients") from error

    def result(self) -> Tensor:
        """Return the ciphertexts of the sum."""
        return torch.stack([self._context.to_tensor(each) for each in self._sums])
