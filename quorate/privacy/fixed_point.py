"""Fixed-point encodings: real numbers as integers whose sum over all clients does not overflow.

Parameters change little, within a range that is known in advance (`FixedPoint`). Running statistics have the unknown
scale of the data, so `MultiplePrecision` encodes them in several words, which fits any scale. The sums of a study need
all digits of float64: `WideFixedPoint`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.errors import NOT_FINITE, RecipeError, RunError

DTYPES = {8: torch.int8, 16: torch.int16, 32: torch.int32}
_LEAST_LEVELS = 7  # on each side of 0, for one client
_LARGER_UNIT = "look for huge values in the data, or give their column a larger unit"


@dataclass(frozen=True)
class FixedPoint:
    """A fixed-point encoding of entries in [-limit, limit], with headroom for a sum of `terms` tensors.

    Args:
        bits: the word length: 8, 16 or 32.
        limit: largest absolute value.
        terms: number of encoded tensors in a sum, times the largest weight.

    Raises:
        RecipeError: if the sum could overflow, or the bits leave too few levels.
    """

    bits: int
    limit: float
    terms: int

    def __post_init__(self) -> None:
        """Check that `bits` leaves enough quantisation levels for a sum of `terms` updates."""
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
        """Multiply a tensor by a weight in [0, 1], and encode it as integers.

        Args:
            x: the real values, of shape (d,).
            generator: the random generator for stochastic rounding, which is unbiased; None: round to the nearest.

        Raises:
            RunError: if an entry is out of range, or not finite.
        """
        largest = float(x.abs().max()) if len(x) else 0.0
        if not largest <= self.limit:
            raise RunError(
                f"an entry of the update is {largest:g}, and secure aggregation encodes up to {self.limit:g}",
                f"value_range = {2 * largest:.3g} in [privacy]" if largest < 1e30 else "lower the learning rate",
            )._declare_public(
                f"an entry of the update is too large: secure aggregation encodes up to {self.limit:g}",
                remedy="raise `value_range` in [privacy] of all recipes, or lower the learning rate",
            )
        scaled = x.double() if self.bits == 32 else x.float()
        scaled = scaled * (weight * self.levels / self.limit)
        if generator is None:
            scaled.round_()
        else:
            scaled.add_(torch.rand(len(x), generator=generator, dtype=scaled.dtype)).floor_()
        return scaled.to(DTYPES[self.bits])

    def decode(self, total: Tensor) -> Tensor:
        """Decode a sum of encoded tensors to real numbers (d,), in double precision."""
        return total.double().mul_(self.limit / self.levels)


@dataclass(frozen=True)
class MultiplePrecision:
    """A fixed-point encoding with four 32-bit digits per value, with headroom for a sum of `terms` tensors.

    Digits are summed separately, without carries; their sums decode to the sum of the values.

    Args:
        terms: number of encoded tensors in a sum, times the largest weight.
    """

    terms: int

    words: ClassVar[int] = 4
    """The number of digits per value: two for its integer part, two for its fraction."""

    @cached_property
    def _bits(self) -> int:
        """The number of bits of a digit, which lies in [-2^(bits - 1), 2^(bits - 1)]."""
        return FixedPoint(32, 1.0, self.terms).levels.bit_length()

    @cached_property
    def _units(self) -> tuple[float, ...]:
        """The place value of each digit, descending."""
        return tuple(2.0 ** (self._bits * place) for place in (1, 0, -1, -2))

    def encode(self, x: Tensor, weight: float = 1.0) -> Tensor:
        """Multiply a tensor (k,) by a weight in [0, 1], and encode it as integer digits (words, k).

        Raises:
            RunError: if an entry is out of range, or not finite.
        """
        largest, limit = float(x.abs().max()) if len(x) else 0.0, 2.0 ** (2 * self._bits - 1)
        if not largest <= limit:
            raise RunError(
                f"a running statistic of the model, such as a variance, changes by {largest:g}, and secure aggregation"
                f" encodes up to {limit:.3g}",
                NOT_FINITE,
            )._declare_public(
                "a running statistic of the model, such as a variance, is outside the range of secure aggregation",
                remedy=NOT_FINITE,
            )
        return _split_digits(x.double() * weight, self._units)

    def decode(self, total: Tensor) -> Tensor:
        """Decode a sum (words, k) of encoded tensors to real numbers (k,), in double precision."""
        found = torch.zeros(total.shape[1], dtype=torch.float64)
        for digits, unit in zip(total, self._units, strict=True):
            found += digits.double() * unit
        return found


@dataclass(frozen=True)
class WideFixedPoint:
    """A fixed-point encoding of float64 values of nearly any scale as 32-bit digits, for sums of `terms` tensors.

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
        """The place value of each digit, descending; a digit lies in [-2^(bits - 1), 2^(bits - 1)]."""
        bits = FixedPoint(32, 1.0, self.terms).levels.bit_length()
        count = math.ceil((math.log2(self.LIMIT / self.RESOLUTION) + 1) / bits)
        return tuple(self.RESOLUTION * 2.0 ** (bits * place) for place in reversed(range(count)))

    @property
    def words(self) -> int:
        """The number of digits of a number."""
        return len(self._units)

    def encode(self, x: Tensor) -> Tensor:
        """Encode a tensor (k,) as integer digits (words, k).

        Raises:
            RunError: If an entry is out of range, or not finite.
        """
        largest = float(x.abs().max()) if len(x) else 0.0
        if not largest <= self.LIMIT:
            raise RunError(
                f"a sum over this site's rows is {largest:g}, and statistics are encoded up to {self.LIMIT:.2g}",
                _LARGER_UNIT,
            )._declare_public(
                "a sum over this site's rows is outside the range in which statistics are encoded", remedy=_LARGER_UNIT
            )
        return _split_digits(x.double(), self._units)

    def decode(self, total: Tensor) -> Tensor:
        """Decode a sum (words, k) of encoded tensors to real numbers (k,), in double precision."""
        parts = total.double().T * torch.tensor(self._units, dtype=torch.float64)
        return torch.tensor([math.fsum(digits) for digits in parts.tolist()], dtype=torch.float64)


def _split_digits(rest: Tensor, units: Sequence[float]) -> Tensor:
    """Split float64 values (k,) into signed digits (len(units), k), given the descending place values `units`."""
    digits = []
    for unit in units:
        digits.append((rest / unit).round_())
        rest = rest - digits[-1] * unit  # exact, as units are powers of 2
    return torch.stack(digits).to(torch.int32)
