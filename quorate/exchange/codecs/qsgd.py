"""QSGD: stochastic rounding to a few levels between zero and the Euclidean norm of a bucket of entries.

Source: Alistarh, Grubic, Li, Tomioka and Vojnovic, "QSGD: communication-efficient SGD via gradient quantization and
encoding", NeurIPS 2017, section 3.1; codes have a fixed number of bits in place of Elias coding.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.exchange.codecs.common.quantizer import Block, UniformQuantizer, largest


@dataclass(frozen=True)
class Qsgd(UniformQuantizer):
    """Send every entry as one of 2 s + 1 levels, and the norm of each bucket.

    Args:
        levels: s, the number of positive levels, from 1 to 127; 1, 3, 7, 15, 31, 63 and 127 make full use of 2 to 8
            bits.
        block: number of entries per bucket; the paper uses 512 with 4 bits.

    Raises:
        RecipeError: if `levels` is out of range, or `block` is not a multiple of 8.
    """

    levels: Annotated[int, Field(ge=1, le=127)] = 7
    block: Block = 512
    random: ClassVar[bool] = True
    unbiased: ClassVar[bool] = True
    encoding_time: ClassVar[tuple[float, float]] = (460e-6, 5.5e-9)  # seconds per call and per entry

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 1 <= self.levels <= 127:
            raise RecipeError(f"qsgd has 1 to 127 levels, got {self.levels}", "levels = 7")

    @property
    def most(self) -> int:
        """The largest code, which is the number of levels s."""
        return self.levels

    def bound(self, d: int) -> float:
        """Return the error bound min(b / (4 s^2), sqrt(b) / s) for buckets of b entries.

        The source's lemma 3.1, with the variance of an entry: p (1 - p) / s^2 of the squared norm, at most 1 / (4 s^2).
        """
        length = min(self.block, d)
        return min(length / (4 * self.levels**2), sqrt(length) / self.levels)

    def ranges(self, rows: Tensor, spare: Tensor) -> Tensor:
        """Return each bucket's Euclidean norm.

        Entries are first divided by the largest, so that their squares don't overflow.
        """
        most = largest(rows, spare).clamp_min_(torch.finfo(rows.dtype).tiny)
        torch.mul(rows, most.reciprocal(), out=spare)
        norms: Tensor = torch.linalg.vector_norm(spare, dim=1, keepdim=True)
        return norms.clamp_min_(1).mul_(most)


EXAMPLES = (Qsgd(), Qsgd(levels=1, block=8), Qsgd(levels=127), Qsgd(levels=2))
