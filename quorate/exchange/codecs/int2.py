"""2-bit quantisation by blocks: each entry becomes 0, or plus or minus half of the block's largest absolute value.

The error of an entry is at most that half, so repeated messages converge. It suits `streaming_sgd`, which sends the
rest with the next change, and gains more from frequent messages than from exact ones. It is too coarse for gradients.

Unlike that of `sign`, its scale does not depend on the order of a sum, so all devices and kernels give the same bits.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.exchange.codecs.common.quantizer import Block, UniformQuantizer, largest
from quorate.exchange.encoding.kernels import Fused, _FusedChanges


@dataclass(frozen=True)
class Int2(UniformQuantizer):
    """Send a quarter of a byte per entry, and a scale per block; biased.

    Args:
        block: number of entries that share a scale.
    """

    block: Block = 256
    clipped: ClassVar[bool] = True
    encoding_time: ClassVar[tuple[float, float]] = (125e-6, 3.0e-9)  # seconds per call and per entry
    _fidelity: ClassVar[float] = 0.58
    _has_cpu_kernels: ClassVar[bool] = True

    @property
    def most(self) -> int:
        """The largest code, 1."""
        return 1

    @property
    def _final_codec(self) -> UniformQuantizer:
        from quorate.exchange.codecs.int4 import Int4  # importing a codec imports no other

        return Int4(self.block)

    def bound(self, d: int) -> float:
        """Return the error bound (b + 3) / (b + 15), for blocks of b entries."""
        length = min(self.block, d)
        return (length + 3) / (length + 15)  # reached if all other entries are a quarter of the largest

    def fused_kernels(self) -> Fused:
        """Return the fused GPU kernels."""
        from quorate.exchange.encoding.kernels.packed import Packed

        return Packed(bits=2, reach=0.5)

    def _load_change_kernels(self) -> _FusedChanges:
        from quorate.exchange.encoding.kernels.changes import Changes

        return Changes(self.bits, self.block, reach=0.5)

    def ranges(self, rows: Tensor, spare: Tensor) -> Tensor:
        """Return half of each block's largest absolute value."""
        return largest(rows, spare).mul_(0.5)


EXAMPLES = (Int2(), Int2(block=8))
