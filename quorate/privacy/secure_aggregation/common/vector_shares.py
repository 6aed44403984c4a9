"""Shamir's secret sharing of int64 tensors, entry by entry, modulo the plaintext modulus of BFV.

The share at position i is the value at i + 1 of a random polynomial of degree t - 1 whose value at 0 is the secret.
Shares are linear: the sums of shares are shares of the sum. Source: Shamir, "How to share a secret", Communications of
the ACM 22(11), 1979.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from math import prod

import numpy as np
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from torch import Tensor

from quorate.privacy.homomorphic.bfv import PLAIN_MODULUS

SEED_BYTES = 32
_LIMB_BITS = 16  # of a factor, so that its product with a residue of 45 bits fits into int64
_UNBIASED = 2**64 - 2**64 % PLAIN_MODULUS  # the remainders of the numbers below this one are uniform


def expand_seed(seed: bytes, shape: Sequence[int]) -> Tensor:
    """Expand a seed into uniform residues modulo the plaintext modulus, with AES-256 in counter mode."""
    stream = Cipher(algorithms.AES(seed), modes.CTR(bytes(16))).encryptor()
    parts, missing = [], prod(shape)
    while missing:
        drawn = np.frombuffer(stream.update(bytes(8 * missing)), dtype="<u8")
        parts.append(drawn[drawn < np.uint64(_UNBIASED)] % np.uint64(PLAIN_MODULUS))
        missing -= len(parts[-1])
    return torch.from_numpy(np.concatenate(parts).view(np.int64)).view(*shape)


def split(secrets: Tensor, holders: int, threshold: int, random: Callable[[int], bytes]) -> Iterator[Tensor]:
    """Split integer secrets into Shamir shares, and yield each holder's share in turn.

    Args:
        secrets: Integers of less than 62 bits, which may be negative.
        random: A function that returns n random bytes.
    """
    coefficients = [*(expand_seed(random(SEED_BYTES), secrets.shape) for _ in range(threshold - 1)), secrets]
    for point in range(1, holders + 1):
        share = torch.zeros_like(secrets)
        for coefficient in coefficients:
            share.mul_(point).add_(coefficient).remainder_(PLAIN_MODULUS)
        yield share


def combine(shares: Mapping[int, Tensor]) -> Tensor:
    """Return the secrets as the integers closest to zero, given `threshold` shares by their holders' positions."""
    points = [position + 1 for position in shares]
    total = torch.zeros_like(next(iter(shares.values())))
    for point, share in zip(points, shares.values(), strict=True):
        lagrange = prod(other * pow(other - point, -1, PLAIN_MODULUS) for other in points if other != point)
        total.add_(_multiply(share, lagrange % PLAIN_MODULUS))
    return total.add_(PLAIN_MODULUS // 2).remainder_(PLAIN_MODULUS).sub_(PLAIN_MODULUS // 2)


def _multiply(residues: Tensor, factor: int) -> Tensor:
    """Multiply residues by a factor modulo the plaintext modulus, in 16-bit limbs to avoid int64 overflow."""
    product = torch.zeros_like(residues)
    for shift in reversed(range(0, factor.bit_length(), _LIMB_BITS)):
        limb = factor >> shift & (1 << _LIMB_BITS) - 1
        product.mul_(1 << _LIMB_BITS).add_(residues, alpha=limb).remainder_(PLAIN_MODULUS)
    return product
