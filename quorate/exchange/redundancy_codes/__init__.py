"""Redundancy codes: several workers compute the gradients of the same batches, so that wrong results can be corrected.

A code is a frozen dataclass in a file of its name. With at most `s` Byzantine workers, the decoded mean is that of a
run without any. Source of the idea: Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed
training via redundant gradients", ICML 2018.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor


@dataclass(frozen=True)
class Decoded:
    """The decoded results of a step.

    Args:
        mean: (d,), the mean of the gradients of all batches.
        faulty: the ranks of the workers whose results are wrong, ascending.
    """

    mean: Tensor
    faulty: tuple[int, ...]


class Code(Protocol):
    """A redundancy code."""

    @property
    def s(self) -> int:
        """The number of Byzantine workers that the code tolerates; their results may be arbitrary."""

    def batches(self, n: int, rank: int) -> tuple[int, ...]:
        """Return the indices of the batches, out of 0 .. n - 1, whose gradients worker `rank` of n computes.

        Raises:
            Incompatible: if the code does not exist for n workers.
        """

    def encode(self, gradients: Sequence[Tensor], n: int, rank: int) -> Tensor:
        """Combine the gradients (d,) of a worker's batches, in their order, into the one tensor that it sends."""

    def decode(self, results: Sequence[Tensor | None], like: Tensor, /) -> Decoded:
        """Return the mean of all batches' gradients, and the faulty workers.

        Args:
            results: all workers' results, in rank order; None if a worker sent none, which counts among the s.
            like: a tensor (d,) with the gradients' dtype.

        Raises:
            RunError: if more than s results are wrong, and this is detected.
        """
