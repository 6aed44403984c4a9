"""Fixed-point numbers: real numbers as integers whose sum over all clients does not overflow.

Parameters change by little, in a range that is known before (`FixedPoint`). Running statistics have the scale of the
data, which nobody knows: `MultiplePrecision` encodes them in several words, so that any scale fits. The sums of a study
need all digits of float64: `WideFixedPoint`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.errors import RecipeError, RunError

DTYPES = {8: torch.int8, 16: torch.int16, 32: torch.int32}
_LEAST_LEVELS = 7  # on each side of 0, for one client


@dataclass(frozen=True)
class FixedPoint:
    """An encoding of entries in [-limit, limit], of which `terms` are added.

    Args:
        bits: 8, 16 or 32.
        limit: largest absolute value.
        terms: number of encoded tensors in a sum, times the largest weight.

    Raises:
        RecipeError: if the sum could overflow, or the bits leave too few levels.
    """

    bits: int
    limit: float
    terms: int

    def __post_init__(self) -> None:
        if self.levels < _LEAST_LEVELS:
            raise RecipeError(
                f"{self.bits} bits are too few for a sum of {self.terms} updates: each would have"
                f" {max(0, self.levels)} levels",
                f"bits = {min(32, 2 * self.bits)} in [privacy]",
            )

    @cached_property
    def levels(self) -> int:
        """The largest integer that an entry is encoded to, less one for rounding."""
        return (1 << (self.bits - 1)) // self.terms - 1

    def encode(self, x: Tensor, weight: float = 1.0, generator: torch.Generator | None = None) -> Tensor:
        """Return a tensor times a weight in [0, 1] as integers.

        Args:
            x: (d,), real.
            generator: for stochastic rounding, which is unbiased; None: round to the nearest.

        Raises:
            RunError: if an entry is out of range, or not finite.
        """
        largest = float(x.abs().max()) if len(x) else 0.0
        if not largest <= self.limit:
            raise RunError(
                f"an entry of the update is {largest:g}, and secure aggregation encodes up to {self.limit:g}",
                f"value_range = {2 * largest:.3g} in [privacy]" if largest < 1e30 else "lower the learning rate",
            )
        scaled = x.double() if self.bits == 32 else x.float()
        scaled = scaled * (weight * self.levels / self.limit)
        if generator is None:
            scaled.round_()
        else:
            scaled.add_(torch.rand(len(x), generator=generator, dtype=scaled.dtype)).floor_()
        return scaled.to(DTYPES[self.bits])

    def decode(self, total: Tensor) -> Tensor:
        """Return a sum of encoded tensors as real numbers (d,), in double precision."""
        return total.double().mul_(self.limit / self.levels)


@dataclass(frozen=True)
class MultiplePrecision:
    """An encoding of numbers by digits, a word of 32 bits each, of which `terms` are added.

    Digits are summed one by one, without carries: their sum decodes to the sum of the numbers.

    Args:
        terms: number of encoded tensors in a sum, times the largest weight.
    """

    terms: int

    words: ClassVar[int] = 4
    """Digits of a number: two of its integer part, two of its fraction."""

    @cached_property
    def _bits(self) -> int:
        """The number of bits of a digit, which lies in [-2^(bits - 1), 2^(bits - 1)]."""
        return FixedPoint(32, 1.0, self.terms).levels.bit_length()

    @cached_property
    def _units(self) -> tuple[float, ...]:
        """What 1 stands for in each digit."""
        return tuple(2.0 ** (self._bits * place) for place in (1, 0, -1, -2))

    def encode(self, x: Tensor, weight: float = 1.0) -> Tensor:
        """Return a tensor (k,) times a weight in [0, 1] as integers (words, k).

        Raises:
            RunError: if an entry is out of range, or not finite.
        """
        largest, limit = float(x.abs().max()) if len(x) else 0.0, 2.0 ** (2 * self._bits - 1)
        if not largest <= limit:
            raise RunError(
                f"a running statistic of the model, such as a variance, changes by {largest:g}, and secure aggregation"
                f" encodes up to {limit:.3g}",
                "lower the learning rate, and look for NaN or huge values in the data",
            )
        return _split_digits(x.double() * weight, self._units)

    def decode(self, total: Tensor) -> Tensor:
        """Return a sum (words, k) of encoded tensors as real numbers (k,), in double precision."""
        found = torch.zeros(total.shape[1], dtype=torch.float64)
        for digits, unit in zip(total, self._units, strict=True):
            found += digits.double() * unit
        return found


@dataclass(frozen=True)
class WideFixedPoint:
    """An encoding of float64 numbers of nearly any scale by digits, a word of 32 bits each, of which `terms` are added.

    Numbers are rounded to multiples of `RESOLUTION`, which changes none above 4e-15. Their sum is exact, and is rounded
    to float64 once, so that it depends neither on their order nor on `terms`.

    Args:
        terms: The largest number of encoded tensors in a sum.
    """

    terms: int

    LIMIT: ClassVar[float] = 2.0**100
    """The largest absolute value, about 1.3e30."""
    RESOLUTION: ClassVar[float] = 2.0**-100

    @cached_property
    def _units(self) -> tuple[float, ...]:
        """What 1 stands for in each digit, descending; a digit lies in [-2^(bits - 1), 2^(bits - 1)]."""
        bits = FixedPoint(32, 1.0, self.terms).levels.bit_length()
        count = math.ceil((math.log2(self.LIMIT / self.RESOLUTION) + 1) / bits)
        return tuple(self.RESOLUTION * 2.0 ** (bits * place) for place in reversed(range(count)))

    @property
    def words(self) -> int:
        """The number of digits of a number."""
        return len(self._units)

    def encode(self, x: Tensor) -> Tensor:
        """Return a tensor (k,) as integers (words, k).

        Raises:
            RunError: If an entry is out of range, or not finite.
        """
        largest = float(x.abs().max()) if len(x) else 0.0
        if not largest <= self.LIMIT:
            raise RunError(
                f"a sum over this site's rows is {largest:g}, and statistics are encoded up to {self.LIMIT:.2g}",
                "look for huge values in the data, or give their column a larger unit",
            )
        return _split_digits(x.double(), self._units)

    def decode(self, total: Tensor) -> Tensor:
        """Return a sum (words, k) of encoded tensors as real numbers (k,), in double precision."""
        parts = total.double().T * torch.tensor(self._units, dtype=torch.float64)
        return torch.tensor([math.fsum(digits) for digits in parts.tolist()], dtype=torch.float64)


def _split_digits(rest: Tensor, units: Sequence[float]) -> Tensor:
    """Return the digits (len(units), k) of float64 numbers (k,), given what 1 stands for in each, descending."""
    digits = []
    for unit in units:
        digits.append((rest / unit).round_())
        rest = rest - digits[-1] * unit  # exact, as units are powers of 2
    return torch.stack(digits).to(torch.int32)
