"""8-bit floating-point numbers (E4M3) by blocks, each scaled so that its largest value is the format's maximum, 448.

Source: Micikevicius et al., "FP8 formats for deep learning", 2022, table 1. A relative error of at most 1/17 for an
entry above 1/28,672 of the block's largest, where `int8` has an absolute one.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from quorate.exchange.codecs.common.quantizer import Block, Quantizer, clamp_steps, decode_minifloats, largest

_LARGEST = 448.0
_SUBNORMAL = 2.0**-10  # half of the distance between subnormal numbers


@dataclass(frozen=True)
class Fp8(Quantizer):
    """Send one byte per entry and a scale per block; biased.

    Args:
        block: number of entries that share a scale.
    """

    block: Block = 1024
    encoding_time: ClassVar[tuple[float, float]] = (125e-6, 3.3e-9)  # seconds per call and per entry

    @property
    def bits(self) -> int:
        """Eight bits per entry."""
        return 8

    def bound(self, d: int) -> float:
        """Return the error bound: (1/17)^2 for values with four significant bits, plus the subnormals' error."""
        return (1 / 17) ** 2 + max(0, min(self.block, d) - 1) * (_SUBNORMAL / _LARGEST) ** 2 if d else 0.0

    def quantize(self, rows: Tensor, numbers: Tensor, codes: Tensor, spare: Tensor, chance: Tensor | None) -> None:
        """Scale each block, and round its entries to the nearest float8 value; see `Quantizer`."""
        numbers.copy_(clamp_steps(largest(rows, spare).div_(_LARGEST), _LARGEST))
        torch.mul(rows, numbers.reciprocal(), out=spare)
        codes.view(torch.float8_e4m3fn).copy_(spare)

    def dequantize(self, codes: Tensor, numbers: Tensor, out: Tensor) -> None:
        """Decode the float8 codes, and multiply them by each block's scale."""
        decode_minifloats(codes, 3, 7, out)
        out.mul_(numbers)
