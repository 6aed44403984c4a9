"""4-bit quantisation by blocks: multiples of 1/7 of the block's largest absolute value.

It suits gradients and changes of parameters. Biased; use it inside `error_feedback`.

Source: Douillard et al., "Streaming DiLoCo with overlapping communication", arXiv 2501.18512, 2025, section 2.4, where
the 4 bits are a floating-point number; here the steps are all equal.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.prng import StepContext
from quorate.exchange.codecs import Side
from quorate.exchange.codecs.common.quantizer import Block, UniformQuantizer, largest
from quorate.exchange.encoding import cpu_kernels
from quorate.exchange.encoding.kernels import Fused, _FusedChanges
from quorate.exchange.encoding.segments import Segments


@dataclass(frozen=True)
class Int4(UniformQuantizer):
    """Send half a byte per entry, and a scale per block.

    Args:
        block: number of entries that share a scale.
    """

    block: Block = 256
    encoding_time: ClassVar[tuple[float, float]] = (125e-6, 3.0e-9)  # seconds per call and per entry
    _has_cpu_kernels: ClassVar[bool] = True

    @property
    def most(self) -> int:
        """The largest code, 7."""
        return 7

    def bound(self, d: int) -> float:
        """Return the error bound e / (1 + e), where e is half a step squared, for all of a block but its largest."""
        error = max(0, min(self.block, d) - 1) / (4 * 7**2)
        return error / (1 + error)

    def fused_kernels(self) -> Fused:
        """Return the fused GPU kernels."""
        from quorate.exchange.encoding.kernels.packed import Packed

        return Packed(bits=4, reach=1.0)

    def _load_change_kernels(self) -> _FusedChanges:
        from quorate.exchange.encoding.kernels.changes import Changes

        return Changes(self.bits, self.block)

    def ranges(self, rows: Tensor, spare: Tensor) -> Tensor:
        """Return each block's largest absolute value."""
        return largest(rows, spare)

    def take_sum(
        self,
        residual: Tensor,
        update: Tensor,
        at: StepContext,
        require_finite: Callable[[Tensor], None],
        segments: Segments = (),
    ) -> tuple[Tensor, Side, bool] | None:
        """Add the update to the residual, quantise, and subtract the result, if a kernel is loaded; see `SumTaker`."""
        if not cpu_kernels.usable(residual, update):
            return None
        return self._take_sum_by_kernel(residual, update, require_finite, segments)


EXAMPLES = (Int4(), Int4(block=8))
