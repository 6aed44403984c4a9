"""1-bit quantisation: each entry is replaced by the mean of the block's entries of the same sign.

Source: Seide, Fu, Droppo, Li and Yu, "1-bit stochastic gradient descent and its application to data-parallel
distributed training of speech DNNs", Interspeech 2014, section 3.2; a pair of means per block in place of one per
column of a matrix. Biased; the source uses it with error feedback.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from quorate.exchange.codecs.common.quantizer import SignQuantizer, sign_bits


@dataclass(frozen=True)
class OneBit(SignQuantizer):
    """Send one bit per entry, its sign, and two means per block: of the non-negative and of the negative entries.

    Args:
        block: number of entries that share the means.
    """

    width: ClassVar[int] = 2
    encoding_time: ClassVar[tuple[float, float]] = (220e-6, 4.2e-9)  # seconds per call and per entry

    def quantize(self, rows: Tensor, numbers: Tensor, codes: Tensor, spare: Tensor, chance: Tensor | None) -> None:
        """Write each entry's sign bit, and each block's means of the non-negative and the negative entries."""
        sign_bits(rows, codes, spare)
        below = spare.copy_(codes).sum(dim=1).clamp_min_(1)
        above = rows.shape[1] - spare.sum(dim=1)
        above.clamp_min_(1)
        # Entries are divided before they are summed, so that the sum does not overflow.
        numbers[:, 0] = torch.clamp(rows, min=0, out=spare).div_(above[:, None]).sum(dim=1)
        numbers[:, 1] = torch.clamp(rows, max=0, out=spare).div_(below[:, None]).sum(dim=1)
        most = torch.finfo(rows.dtype).max / 2  # so that their difference is finite
        numbers.clamp_(-most, most)

    def dequantize(self, codes: Tensor, numbers: Tensor, out: Tensor) -> None:
        """Take the first mean where the bit is 0, and the second where it is 1."""
        above, below = numbers[:, :1], numbers[:, 1:]
        out.copy_(codes).mul_(below - above).add_(above)
