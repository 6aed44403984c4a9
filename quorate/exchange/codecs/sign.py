"""Sign: one bit per entry, and the mean absolute value of each block.

Source: Bernstein et al., "signSGD: compressed optimisation for non-convex problems", ICML 2018, and, scaled,
Karimireddy et al., "Error feedback fixes SignSGD and other gradient compression schemes", ICML 2019, algorithm 1
(EF-signSGD), which is `error_feedback` around it. The majority vote of signSGD is the aggregator `majority_vote`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from quorate.exchange.codecs.common.quantizer import SignQuantizer, anatomy, sign_bits


@dataclass(frozen=True)
class Sign(SignQuantizer):
    """Send one bit per entry, its sign; biased.

    Args:
        block: number of entries that share a mean absolute value.
    """

    encoding_time: ClassVar[tuple[float, float]] = (165e-6, 1.2e-9)  # seconds per call and per entry

    def quantize(self, rows: Tensor, numbers: Tensor, codes: Tensor, spare: Tensor, chance: Tensor | None) -> None:
        """Write each entry's sign bit, and each block's mean absolute value; see `Quantizer`."""
        torch.sum(torch.abs(rows, out=spare), dim=1, keepdim=True, out=numbers)
        numbers.clamp_(max=torch.finfo(rows.dtype).max).div_(rows.shape[1])
        sign_bits(rows, codes, spare)

    def dequantize(self, codes: Tensor, numbers: Tensor, out: Tensor) -> None:
        """Decode each entry as its block's mean absolute value with the entry's sign."""
        kind = anatomy(out.dtype)
        signs = out.view(kind.integer).copy_(codes).bitwise_left_shift_(kind.width - 1)
        signs.bitwise_or_(numbers.abs().view(kind.integer))
