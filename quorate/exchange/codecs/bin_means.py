"""Quantisation to 2 to 4 bits: each entry is replaced by the mean of the block's entries in the same bin.

The bins are those with the least error for normally distributed entries. Levels at equal distances lose far more where
most entries are small, as in the changes of a language model between two synchronisations.

Sources: Max, "Quantizing for minimum distortion", IRE Transactions on Information Theory 6, 1960, table I, for the
bins. Behind `top_k`, 2 bits are what SparseLoCo sends: Sarfi et al., "Communication efficient LLM pre-training with
SparseLoCo", arXiv 2508.15706, 2025. Biased; use it inside `error_feedback`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.exchange.codecs.common.quantizer import Block, Quantizer, largest

_EDGES = {
    2: (0.9816,),
    3: (0.5006, 1.050, 1.748),
    4: (0.2582, 0.5224, 0.7996, 1.099, 1.437, 1.844, 2.401),
}
"""The positive bin edges for each number of bits, in units of a block's root mean square."""


@dataclass(frozen=True)
class BinMeans(Quantizer):
    """Send the index of each entry's bin, and the mean of each bin.

    Args:
        bits: bits per entry, from 2 to 4.
        block: number of entries that share the means.

    Raises:
        RecipeError: if `bits` is out of range, or `block` is not a multiple of 8.
    """

    bits: Annotated[int, Field(ge=2, le=4)] = 4
    block: Block = 4096
    encoding_time: ClassVar[tuple[float, float]] = (900e-6, 50e-9)  # seconds per call and per entry

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.bits not in _EDGES:
            raise RecipeError(f"bin_means has 2 to 4 bits, got {self.bits}", "bits = 4")

    @property
    def width(self) -> int:  # type: ignore[override]
        """The number of bins."""
        return 1 << self.bits

    def bound(self, d: int) -> float:
        """Return 1 - 1 / b for blocks of b entries, as for `one_bit`: no bin has entries of both signs."""
        return 1 - 1 / min(self.block, d) if d else 0.0

    def quantize(self, rows: Tensor, numbers: Tensor, codes: Tensor, spare: Tensor, chance: Tensor | None) -> None:
        """Assign entries to bins and compute the bin means; entries are first scaled down so that no sum overflows."""
        scale = largest(rows, spare).clamp_min_(torch.finfo(rows.dtype).tiny)
        torch.mul(rows, scale.reciprocal(), out=spare)
        unit = torch.linalg.vector_norm(spare, dim=1, keepdim=True).mul_(rows.shape[1] ** -0.5).clamp_min_(1e-6)
        spare.div_(unit)
        codes.zero_()
        for edge in _EDGES[self.bits]:
            codes.add_(spare > edge).add_(spare > -edge)
        codes.add_(spare > 0)
        member = torch.empty_like(spare)
        for code in range(self.width):
            torch.eq(codes, code, out=member)
            numbers[:, code] = torch.linalg.vecdot(member, spare) / member.sum(dim=1).clamp_min_(1)
        numbers.mul_(unit).clamp_(-1, 1).mul_(scale)

    def dequantize(self, codes: Tensor, numbers: Tensor, out: Tensor) -> None:
        """Take the mean of each entry's bin."""
        torch.gather(numbers, 1, codes.long(), out=out)


EXAMPLES = (BinMeans(), BinMeans(bits=2), BinMeans(bits=3, block=8))
