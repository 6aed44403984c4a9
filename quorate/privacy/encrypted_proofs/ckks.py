"""The parameters of CKKS for encrypted proofs, and the operations that client, verifier and key holder share.

The key holder has two key pairs: one for rows and witnesses, and one for updates. Only the second ever decrypts
something for the server, so an attack on the opening of sums can't reach the rows.
"""

from __future__ import annotations

import hashlib
import os
from functools import cache
from math import ceil, prod
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.errors import DataError
from quorate.privacy.homomorphic.seal import Context

RING = 8192
SLOTS = RING // 2
"""The number of values in a ciphertext."""
_PRIME_BITS = (60, 60, 60, 38)  # 218 bits, the most that the standard allows for 128 bits of security

CIPHERTEXT = (2, 3, RING)
CIPHERTEXT_BYTES = 8 * prod(CIPHERTEXT)
PUBLIC_KEYS = (2, 2, 4, RING)
SECRET_KEYS = (2, 4, RING)
ROWS_KEY, UPDATES_KEY = 0, 1
"""The positions of the two keys."""

SCALE = 2.0**48
"""The scale of rows, witnesses and the verifier's coefficients."""
UPDATE_SCALE = SCALE**2
"""The scale of updates. It leaves room for the noise that hides the secret key when a sum is opened."""
NOISE = 5e-12
"""The standard deviation of a value that is encrypted with `SCALE`: RING / sqrt(36) / SCALE, rounded up."""
ROUNDING = 7e-14
"""The standard deviation of the error of a value that is encoded with `SCALE`: sqrt(RING / 24) / SCALE."""
GRID = 2.0**-36
"""Updates are multiples of this, so that rounding removes all noise from their sum, and one seed gives one result."""


@cache
def load_context() -> Context:
    """Return the context of CKKS.

    Raises:
        RunError: if the extra `he` is not installed.
    """
    return Context("ckks", RING, _PRIME_BITS)


@cache
def _load_encoder() -> Any:
    """Create and cache SEAL's `CKKSEncoder`, which converts between vectors of numbers and plaintexts."""
    context = load_context()
    return context.seal.CKKSEncoder(context.context)


def count_blocks(values: int) -> int:
    """Return the number of ciphertexts needed to hold the given number of values."""
    return ceil(values / SLOTS)


def split_blocks(values: Tensor) -> Tensor:
    """Return values as rows of `SLOTS` entries, padded with zeros."""
    return functional.pad(values.reshape(-1), (0, -values.numel() % SLOTS)).view(-1, SLOTS)


def encode(values: Tensor | float, scale: float) -> Any:
    """Return the plaintext of up to `SLOTS` real or complex values, or of one number in all slots."""
    plaintext = load_context().seal.Plaintext()
    _load_encoder().encode(values.tolist() if isinstance(values, Tensor) else values, scale, plaintext)
    return plaintext


def decode(plaintext: Any) -> Tensor:
    """Return the `SLOTS` complex values of a plaintext."""
    return torch.tensor(_load_encoder().decode_complex(plaintext), dtype=torch.complex128)


@cache
def derive_common_polynomials() -> Tensor:
    """Return the second polynomials (2, 4, RING) of the two public keys, which are derived from a hash function.

    They hide a query from the key holder. If it could choose them, it could read the values of a witness in the query.
    """
    primes = load_context().primes
    stream = hashlib.shake_256(b"quorate encrypted proofs: common polynomials").digest(16 * prod(SECRET_KEYS))
    numbers = (int.from_bytes(stream[start : start + 16], "little") for start in range(0, len(stream), 16))
    residues = [number % primes[position // RING % len(primes)] for position, number in enumerate(numbers)]
    return torch.tensor(residues).view(SECRET_KEYS)


def make_encryptor(public_keys: Tensor, key: int) -> Any:
    """Return SEAL's encryptor for one of the two public keys.

    Raises:
        DataError: if the tensor does not hold public keys with the common polynomials.
    """
    require_shape(public_keys, PUBLIC_KEYS, "public keys")
    if not torch.equal(public_keys[:, 1], derive_common_polynomials()):
        raise DataError(
            "the key holder's public keys are not of the prescribed form, so they might reveal what they encrypt",
            "begin a new run, with a `key_holder` that you trust in `secure_aggregation`",
        )
    context = load_context()
    return context.seal.Encryptor(context.context, context.to_public_key(public_keys[key]))


def encrypt(blocks: Tensor, public_keys: Tensor, key: int) -> Tensor:
    """Encrypt values (count, SLOTS) with one of the two keys and its scale, and return (count, *CIPHERTEXT)."""
    context, encryptor = load_context(), make_encryptor(public_keys, key)
    result = torch.empty(len(blocks), *CIPHERTEXT, dtype=torch.int64)
    for target, block in zip(result, blocks, strict=True):
        ciphertext = context.seal.Ciphertext()
        encryptor.encrypt(encode(block, UPDATE_SCALE if key == UPDATES_KEY else SCALE), ciphertext)
        target.copy_(context.to_tensor(ciphertext))
    return result


def add_residues(first: Tensor, second: Tensor) -> Tensor:
    """Add two polynomials that are given as residues (..., primes, RING), modulo each prime.

    Raises:
        DataError: if they differ in shape, or are not valid residues.
    """
    context = load_context()
    require_shape(second, first.shape, "ciphertexts")
    context.require_residues(first)
    context.require_residues(second)
    return (first + second) % torch.tensor(context.primes[: first.shape[-2]])[:, None]


def compute_constant_coefficient(polynomial: Tensor) -> int:
    """Return the constant coefficient of a polynomial (primes, RING), modulo the product of the primes.

    For a plaintext, it is the mean of the real parts of all slots, times the scale. SEAL stores a polynomial as its
    values at the roots of x^RING + 1, whose mean is the constant coefficient.
    """
    primes = load_context().primes[: len(polynomial)]
    modulus = prod(primes)
    sums = (sum(values) for values in polynomial.tolist())
    terms = (
        total * (modulus // prime) * pow(RING * modulus // prime, -1, prime)
        for total, prime in zip(sums, primes, strict=True)
    )
    return int(sum(terms) % modulus)


def draw_secret_integers(count: int) -> Tensor:
    """Draw integers in [0, 2^52) from the system's generator."""
    return torch.frombuffer(bytearray(os.urandom(8 * count + 8)), dtype=torch.int64)[1:] & (2**52 - 1)


def draw_secret_normal(shape: tuple[int, ...]) -> Tensor:
    """Draw standard normal numbers in float64 from the system's generator."""
    uniform = (draw_secret_integers(prod(shape)).double() + 0.5) / 2**52
    normal: Tensor = torch.special.ndtri(uniform)
    return normal.view(shape)


def require_shape(tensor: Tensor, shape: tuple[int, ...], name: str) -> None:
    """Raise an error unless a received tensor is int64 with the given shape.

    Raises:
        DataError: if it is not; the message gives both shapes.
    """
    if tensor.shape != shape or tensor.dtype != torch.int64:
        raise DataError(f"expected {name} as int64 {tuple(shape)}, got {tensor.dtype} {tuple(tensor.shape)}")
