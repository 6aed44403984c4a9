"""Sampled-k sparsification: send the entries above a threshold that is estimated from a sample.

The sample takes evenly spaced entries from a random start; then one pass finds about k entries. If the sample would
hold too few large entries, or its threshold proves too high (about one time in ten), the k largest are found exactly.
So a message never has less than 0.97 of the energy (the sum of squares) of the k largest entries.

Source: the sampling of Lin et al., "Deep gradient compression", ICLR 2018, section 3, with a strided sample and without
its second selection. Biased; use it inside `error_feedback`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.prng import StepContext
from quorate.exchange.codecs import Side
from quorate.exchange.codecs.common.sparsifier import Ratio, Sparsifier, count, four_thirds
from quorate.exchange.encoding import cpu_kernels, top_k
from quorate.exchange.encoding.segments import Segments, read_blocks

_AIM = 1.15  # of k: a sample of 65,536 errs by 12 %, and only too few entries lose energy
_FEWEST = 0.97  # of k: one in 12 samples gives fewer entries
_TELLING = 40  # entries above the threshold that a sample needs: their number errs by a sixth


@dataclass(frozen=True)
class SampledK(Sparsifier):
    """Send about k entries with the largest absolute values: from 0.97 k to 4 k / 3, and 1.15 k on average.

    Args:
        ratio: the fraction of the entries that is sent, k / d.
        sample: the maximum sample size; at most a sixteenth of an update's entries is sampled.
    """

    ratio: Ratio = 0.001
    sample: Annotated[int, Field(ge=1)] = 65_536
    exact: ClassVar[bool] = False
    encoding_time: ClassVar[tuple[float, float]] = (250e-6, 1.3e-9)  # seconds per call and per entry
    _has_cpu_kernels: ClassVar[bool] = True

    def at_most(self, d: int) -> int:
        """Return 4 k / 3; if more exceed the threshold, the largest ones are sent."""
        return four_thirds(count(self.ratio, d), d)

    def bound(self, d: int) -> float:
        """Return the error bound 1 - 0.97 k / d, since at least the 0.97 k largest entries are always sent."""
        return 1 - math.ceil(_FEWEST * count(self.ratio, d)) / d if d else 0.0

    def select(self, x: Tensor, at: StepContext) -> Tensor:
        """Return the indices of the entries above the threshold, ascending."""
        sample = self._sample(x, at)
        rank = self._threshold_rank(len(sample), len(x))
        return self._choose(x, top_k.above(x, top_k.kth_largest_magnitude(sample, rank)) if rank else None)

    def take_sum(
        self,
        residual: Tensor,
        update: Tensor,
        at: StepContext,
        require_finite: Callable[[Tensor], None],
        segments: Segments = (),
    ) -> tuple[Tensor, Side, bool] | None:
        """Add the update to the residual, select entries and clear the update; see `SumTaker`.

        The work is done one cached chunk at a time.
        """
        sample = self._sample(residual, at)
        rank = self._threshold_rank(len(sample), len(residual))
        if not rank:
            return None
        first = sample.storage_offset() - residual.storage_offset()
        stride = sample.stride(0)
        added = [values[(first - place.start) % stride :: stride] for place, values in read_blocks(update, segments, 1)]
        threshold = top_k.kth_largest_magnitude(torch.cat(added).add_(sample), rank)
        if not math.isfinite(threshold):
            return None
        candidates = self._move_and_find_above(residual, update, segments, threshold)
        if not candidates.magnitudes.isfinite().all():
            require_finite(residual)
        chosen = self._choose(residual, candidates)
        return top_k.take(residual, chosen), (self.encode_indices(chosen, len(residual)),), True

    def _move_and_find_above(
        self, residual: Tensor, update: Tensor, segments: Segments, threshold: float
    ) -> top_k.Chosen:
        """Compute `top_k.move_and_find_above`, by a compiled kernel if that is loaded."""
        if cpu_kernels.usable(residual, update):
            room = 4 * self.at_most(len(residual))
            indices = cpu_kernels.move_and_find_above(residual, update, segments, threshold, room)
            if indices is not None:
                return top_k.Chosen(indices, top_k.entries(residual, indices).abs_())
        return top_k.move_and_find_above(residual, update, threshold)  # after the kernel, the update is zero

    def _sample(self, x: Tensor, at: StepContext) -> Tensor:
        """Return evenly spaced entries of x, from a random start that depends on step and worker."""
        return top_k.strided_sample(x, self.sample, at.own.fold("sampled_k", len(x)).seed)

    def _threshold_rank(self, sampled: int, d: int) -> int:
        """Return which largest entry of a sample serves as the threshold; 0 if the sample has too few large entries."""
        rank = round(_AIM * count(self.ratio, d) * sampled / d) if d else 0
        return rank if _TELLING <= rank <= sampled else 0

    def _choose(self, x: Tensor, candidates: top_k.Chosen | None) -> Tensor:
        """Return the indices of the candidates, or those of the k largest entries if there are too few candidates."""
        k = count(self.ratio, len(x))
        if candidates is None or len(candidates.indices) < _FEWEST * k:
            return top_k.largest(x, k).indices
        return top_k.keep_largest(candidates, self.at_most(len(x))).indices


EXAMPLES = (SampledK(0.1), SampledK(1.0), SampledK())
