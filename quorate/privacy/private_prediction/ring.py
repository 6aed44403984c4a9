"""Fixed-point numbers in the integers modulo 2^64, which int64 tensors hold: sums and products wrap around."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

FRACTION = 16
"""Number of fractional bits of a fixed-point number."""

_LIMB, _LIMBS = 22, 3
_EXACT = 1 << (53 - 2 * (_LIMB - 1))  # products of two limbs whose sum float64 holds exactly


def encode(x: Tensor, bits: int = FRACTION) -> Tensor:
    """Convert real numbers to fixed-point numbers with `bits` fractional bits, rounding to the nearest."""
    return (x.detach().double() * 2.0**bits).round().to(torch.int64)


def decode(x: Tensor, bits: int = FRACTION) -> Tensor:
    """Return fixed-point numbers as real numbers, in double precision."""
    return x.double() / 2.0**bits


def truncate_share(share: Tensor, server: int, bits: int = FRACTION) -> Tensor:
    """Return a server's share of x / 2^bits from its share of x.

    The result is off by at most one unit in the last place, except with probability |x| / 2^64, when it is off by about
    2^(64 - bits) (SecureML, theorem 1).

    Args:
        server: the server's index, 0 or 1.
    """
    return share >> bits if server == 0 else -(-share >> bits)


@dataclass(frozen=True)
class Factor:
    """The right factor of matrix products modulo 2^64, prepared once.

    Args:
        limbs: (depth, width) each, float64; those above the highest one that is not 0 are left out.
    """

    limbs: tuple[Tensor, ...]

    @classmethod
    def from_matrix(cls, matrix: Tensor) -> Factor:
        """Split an int64 matrix (depth, width) into the float64 limbs that `matmul` needs."""
        return cls(_limbs(matrix))


def matmul(left: Tensor, right: Factor) -> Tensor:
    """Return the matrix product (n, width) of int64 numbers (n, depth) and a prepared factor, modulo 2^64.

    Integers are multiplied in limbs of 22 bits, by the fast product of float64 matrices, which is exact up to 2^53.
    """
    product = torch.zeros(len(left), right.limbs[0].shape[1], dtype=torch.int64)
    for start in range(0, left.shape[1], _EXACT):
        part = slice(start, start + _EXACT)
        for i, limb in enumerate(_limbs(left[:, part])):
            for j, other in enumerate(right.limbs[: _LIMBS - i]):
                product += (limb @ other[part]).to(torch.int64) << (_LIMB * (i + j))
    return product


def _limbs(x: Tensor) -> tuple[Tensor, ...]:
    """Return x as limbs in [-2^21, 2^21), lowest first, as float64; at least one."""
    limbs, half = [], 1 << (_LIMB - 1)
    for _ in range(_LIMBS):
        low = ((x + half) & ((1 << _LIMB) - 1)) - half
        limbs.append(low.double())
        x = (x - low) >> _LIMB
        if not x.any():
            break
    return tuple(limbs)
