"""bfloat16: every entry in 16 bits with float32's range; the all-reduce sums in bfloat16.

Source: Kalamkar et al., "A study of bfloat16 for deep learning training", 2019, section 2. Exact to 8 significant bits,
an error of 2**-16 of the squared norm; each addition of the all-reduce rounds as much again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch

from quorate.exchange.codecs.common.cast import Cast


@dataclass(frozen=True)
class Bf16(Cast):
    """Round to bfloat16; larger numbers are clamped, not infinite."""

    dtype: ClassVar[torch.dtype] = torch.bfloat16
    encoding_time: ClassVar[tuple[float, float]] = (35e-6, 1.0e-9)  # seconds per call and per entry
