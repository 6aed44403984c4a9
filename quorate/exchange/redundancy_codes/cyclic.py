"""The cyclic code: every worker sends a linear combination of its gradients, and all of them together locate errors.

It needs no replicas with equal bits, and exists for every n of at least 2s + 1. As under `repetition`, a worker
computes the gradients of 2s + 1 batches. The decoded mean of all batches is exact up to rounding, 3e-8 of it with
`transport = "single"`. A result takes twice the bytes of a gradient, or, with `numbers = "real"`, as many. If 2s + 1
divides n, the combinations are means of groups, and `repetition` does the same by comparing bits, at less cost.

Source: Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed training via redundant
gradients", ICML 2018, section 4. Differences: batches are spread over the circle and W can be real, see
`common.roots_of_unity`; errors are located otherwise, see `common.error_locator`.

In floating point an error is located only if it shows in the parity checks. If s is large, s colluders that are
neighbours on the circle and know each other's results can hide small errors. Workers of neighbouring ranks are far
apart there.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import gcd
from typing import Annotated, Literal

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.messages import require
from quorate.exchange.redundancy_codes import Decoded
from quorate.exchange.redundancy_codes.common import error_locator, roots_of_unity, row_sums


@dataclass(frozen=True)
class Cyclic:
    """The cyclic code: worker i sends the sum over its 2s + 1 batches j of W[i, j] times the gradient of j.

    A result has d elements, or 2d if W is complex: real and imaginary parts interleaved.

    Args:
        s: the number of workers that may be Byzantine or crash.
        transport: the precision of the results: "single" for float32, "double" for float64.
        numbers: "complex", or, for odd n, "real", which halves the bytes. Errors are located just as well, but the mean
            is less exact the more faulty workers are neighbours on the circle. With s = 5 of n = 45 drawn at random,
            the error is 1.3 times that without faulty workers, in 1 of 100 draws 17 times, and at worst 320 times; with
            "complex", 1.4, 2.5 and 3.3 times.
        tolerance: the relative difference that honest results may have besides rounding; more than 0 if machines
            differ, e.g. 1e-5.
    """

    s: Annotated[int, Field(ge=0)] = 1
    transport: Literal["single", "double"] = "single"
    numbers: Literal["complex", "real"] = "complex"
    tolerance: Annotated[float, Field(ge=0, lt=1)] = 0.0

    def batches(self, n: int, rank: int) -> tuple[int, ...]:
        """Return the indices of the batches that a worker computes, ascending.

        Raises:
            Incompatible: if n is less than 2s + 1, or is even and `numbers` is "real".
        """
        self._validate_and_is_real(n)
        node = _circle_position(n, rank)
        return tuple(batch for batch, held_by in enumerate(roots_of_unity.holders(n, self.s)) if node in held_by)

    def encode(self, gradients: Sequence[Tensor], n: int, rank: int) -> Tensor:
        """Return the combination of the batches' gradients (d,): (d,), or (2d,) if W is complex; see `transport`."""
        real, like = self._validate_and_is_real(n), gradients[0]
        weights = roots_of_unity.weights(n, self.s, real)[_circle_position(n, rank), list(self.batches(n, rank))]
        dtype = self._dtype if real else self._dtype.to_complex()
        result = row_sums.weighted_sum_into(gradients, weights, torch.empty(len(like), dtype=dtype, device=like.device))
        return result if real else torch.view_as_real(result).view(-1)

    def decode(self, results: Sequence[Tensor | None], like: Tensor) -> Decoded:
        """Return the mean of all batches' gradients, and the faulty workers.

        Raises:
            Incompatible: see `batches`.
            RunError: if more than s results are wrong or missing, and this is detected.
        """
        n = len(results)
        real, malformed, rows = self._validate_and_is_real(n), set(), {}
        for rank, result in enumerate(results):
            if result is None:
                continue
            if result.dtype != self._dtype or result.shape != (len(like) * (1 if real else 2),):
                malformed.add(_circle_position(n, rank))
            else:
                rows[_circle_position(n, rank)] = (
                    result if real else torch.view_as_complex(result.contiguous().view(-1, 2))
                )
        located = error_locator.locate_errors(rows, n, self.s, real, self._rounding)
        if located is None:
            raise RunError(
                f"more than s = {self.s} of {n} results are wrong or missing",
                f"s = {self.s + 1}; if no worker is Byzantine, the machines' rounding differs: set `tolerance`",
            )
        kept, faulty = located
        weights = roots_of_unity.combination(
            roots_of_unity.basis(n, self.s, real), kept, torch.full((n,), 1 / n, dtype=torch.float64, device="cpu")
        )
        mean = row_sums.weighted_sum_into([rows[node] for node in kept], weights, torch.empty_like(like))
        return Decoded(mean, tuple(rank for rank in range(n) if _circle_position(n, rank) in malformed | faulty))

    @property
    def _decodes_slices(self) -> bool:
        """Whether workers can decode a range of coordinates alone, and get the same bits from the same results."""
        return self.tolerance == 0

    @property
    def _dtype(self) -> torch.dtype:
        """The dtype that `transport` selects: float32 for "single", otherwise float64."""
        return torch.float32 if self.transport == "single" else torch.float64

    @property
    def _rounding(self) -> float:
        """The largest relative error of an honest result."""
        return self.tolerance + (2.0**-24 * 1.01 if self.transport == "single" else 2.0**-44)

    def _validate_and_is_real(self, n: int) -> bool:
        """Check that the code exists for n workers, and return whether it uses real weights."""
        require(
            n > 2 * self.s,
            f"cyclic with s = {self.s} needs at least {2 * self.s + 1} workers, got {n}",
            f"s = {(n - 1) // 2}" if n > 0 else None,
        )
        require(
            self.numbers == "complex" or n % 2 == 1,
            f'cyclic with numbers = "real" needs an odd number of workers, got {n}',
            f'numbers = "complex", or workers = {n + 1}',
        )
        return self.numbers == "real"


def _circle_position(n: int, rank: int) -> int:
    """Return a worker's position on the circle of n nodes; consecutive ranks are a golden-ratio step apart."""
    step = next(each for each in range(round(n * (5**0.5 - 1) / 2), n + 1) if gcd(each, n) == 1)
    return rank * step % n


EXAMPLES = (Cyclic(), Cyclic(0), Cyclic(2), Cyclic(2, numbers="real"), Cyclic(transport="double"))
