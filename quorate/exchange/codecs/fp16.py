"""Half precision: every entry in 16 bits; the all-reduce sums in half precision.

Source: IEEE 754-2008, binary16. Exact to 11 significant bits, an error of 2**-22 of the squared norm, for entries from
6.1e-5 to 65,504 over the number of workers; larger ones are clamped, and those below 3e-8 become 0.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch

from quorate.exchange.codecs.common.cast import Cast


@dataclass(frozen=True)
class Fp16(Cast):
    """Round to float16; larger numbers are clamped, not infinite."""

    dtype: ClassVar[torch.dtype] = torch.float16
    encoding_time: ClassVar[tuple[float, float]] = (30e-6, 1.0e-9)  # seconds per call and per entry
