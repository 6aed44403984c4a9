"""TernGrad: stochastic rounding of every entry to minus, zero or plus the block's largest absolute value.

Source: Wen et al., "TernGrad: ternary gradients to reduce communication in distributed deep learning", NeurIPS 2017,
algorithm 1 and section 3.3; a scale per block in place of one per layer.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from quorate.exchange.codecs.common.quantizer import Block, UniformQuantizer, largest


@dataclass(frozen=True)
class Terngrad(UniformQuantizer):
    """Send two bits per entry, and a scale per block.

    Args:
        block: number of entries that share a scale.
        clip: the multiple of a block's root mean square to which its entries are first clipped, which narrows the scale
            but makes the codec biased; 0: no clipping. The paper clips at 2.5 standard deviations.
    """

    block: Block = 512
    clip: Annotated[float, Field(ge=0)] = 0.0
    random: ClassVar[bool] = True
    encoding_time: ClassVar[tuple[float, float]] = (440e-6, 6.2e-9)  # seconds per call and per entry

    @property
    def most(self) -> int:
        """The largest code, 1: the codes are -1, 0 and 1."""
        return 1

    @property
    def clipped(self) -> bool:  # type: ignore[override]
        """Whether entries are clipped before they are quantised."""
        return self.clip > 0

    @property
    def unbiased(self) -> bool:  # type: ignore[override]
        """Whether the codec is unbiased, which it is without clipping."""
        return not self.clip

    def bound(self, d: int) -> float:
        """Return the error bound (sqrt(b) - 1) / 2 for blocks of b entries; with clipping, at least 1.

        The expected error is max|x| ||x||_1 - ||x||^2. Relative to ||x||^2, it is largest for one entry of 1 and b - 1
        entries of 1 / (sqrt(b) + 1). The squared norms of the clipped part and of the rest add up to no more than the
        update's.
        """
        most = (sqrt(max(1, min(self.block, d))) - 1) / 2
        return max(1.0, most) if self.clip else most

    def ranges(self, rows: Tensor, spare: Tensor) -> Tensor:
        """Return each block's largest absolute value after clipping."""
        most = largest(rows, spare)
        if not self.clip:
            return most
        shrunk = torch.mul(rows, most.clamp_min(torch.finfo(rows.dtype).tiny).reciprocal(), out=spare)
        root = torch.linalg.vector_norm(shrunk, dim=1, keepdim=True).div_(sqrt(rows.shape[1]))
        return most.mul_(root.mul_(self.clip).clamp_max_(1))


EXAMPLES = (Terngrad(), Terngrad(block=8), Terngrad(clip=2.5))
