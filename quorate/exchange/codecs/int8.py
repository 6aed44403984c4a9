"""8-bit quantisation by blocks: multiples of 1/127 of the block's largest absolute value.

Source: Dettmers, "8-bit approximations for parallelism in deep learning", ICLR 2016, and, for one scale per block,
Dettmers et al., "8-bit optimizers via block-wise quantization", ICLR 2022, section 2; here the steps are all equal.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.precision import widen_dtype
from quorate.core.prng import StepContext
from quorate.exchange.codecs import Side
from quorate.exchange.codecs.common.quantizer import Block, UniformQuantizer, largest, pieces
from quorate.exchange.encoding import cpu_kernels
from quorate.exchange.encoding.kernels import Fused, _FusedChanges
from quorate.exchange.encoding.segments import Segments


@dataclass(frozen=True)
class Int8(UniformQuantizer):
    """Send one byte per entry, and a scale per block.

    Args:
        block: number of entries that share a scale.
        stochastic: whether to round up or down at random, which makes the codec unbiased but four times slower.
    """

    block: Block = 1024
    stochastic: bool = False
    encoding_time: ClassVar[tuple[float, float]] = (125e-6, 2.7e-9)  # seconds per call and per entry

    @property
    def most(self) -> int:
        """The largest code, 127."""
        return 127

    @property
    def random(self) -> bool:  # type: ignore[override]
        """Whether the codec draws random bits, which it does with stochastic rounding."""
        return self.stochastic

    @property
    def unbiased(self) -> bool:  # type: ignore[override]
        """Whether the codec is unbiased, which it is with stochastic rounding."""
        return self.stochastic

    @property
    def _has_cpu_kernels(self) -> bool:
        return not self.stochastic

    def bound(self, d: int) -> float:
        """Return the error bound: half a step squared, for all entries of a block except the largest.

        That is also the expected error of stochastic rounding, for an entry halfway between two levels.
        """
        return max(0, min(self.block, d) - 1) / (4 * 127**2)

    def fused_kernels(self) -> Fused | None:
        """Return the fused GPU kernels; None with stochastic rounding."""
        if self.stochastic:
            return None
        from quorate.exchange.encoding.kernels import int8

        return int8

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
        """Add the update to the residual, quantise, and subtract the result; see `SumTaker`.

        The work is done one cached chunk at a time.
        """
        if self.stochastic or residual.dtype != widen_dtype(residual.dtype):
            return None
        if cpu_kernels.usable(residual, update):
            return self._take_sum_by_kernel(residual, update, require_finite, segments)
        head, steps = self.emits(residual)
        spare = residual.new_empty(self._longest_chunk(residual))
        for place, blocks, width in pieces(len(residual), self.block, residual.device):
            rows = residual[place].add_(update[place]).view(-1, width)
            codes, its_steps = spare[: rows.numel()].view_as(rows), steps[blocks]
            self.quantize(rows, its_steps, head[place].view_as(rows), codes, None)
            rows.sub_(codes.mul_(its_steps))
        # The step of a block with NaN is NaN, and that of a block with infinity is the largest possible one.
        if not (steps < torch.finfo(steps.dtype).max / (2 * self.most)).all():
            require_finite(update)
        return head, (steps,), False


EXAMPLES = (Int8(), Int8(block=8), Int8(stochastic=True))
