"""The selection of deep gradient compression: a threshold from a random sample, and top-k if far too many exceed it.

Source: Lin, Han, Mao, Wang and Dally, "Deep gradient compression", ICLR 2018, section 3. Its momentum correction,
factor masking and warm-up are settings of `error_feedback`, inside which to use this codec: it is biased.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.prng import StepContext
from quorate.exchange.codecs.common.sparsifier import Ratio, Sparsifier, count, four_thirds
from quorate.exchange.encoding import top_k

_JUST_BELOW = 1 - 2**-20  # so that the sample's own entry is among those that exceed the threshold


@dataclass(frozen=True)
class DgcSample(Sparsifier):
    """Send about k entries with the largest absolute values; exactly k if more than 4 k / 3 exceed the threshold.

    Args:
        ratio: the fraction of the entries that is sent, k / d.
        sample: the fraction of the entries from which the threshold is estimated, drawn with replacement; the paper
            uses 0.001 to 0.01. The relative error of the number of selected entries is about 1 / sqrt(sample * k).
    """

    ratio: Ratio = 0.001
    sample: Ratio = 0.01
    exact: ClassVar[bool] = False
    encoding_time: ClassVar[tuple[float, float]] = (220e-6, 2.4e-9)  # seconds per call and per entry

    def at_most(self, d: int) -> int:
        """Return 4 k / 3."""
        return four_thirds(count(self.ratio, d), d)

    def bound(self, d: int) -> float:
        """Return 1 - 1 / d: the largest entry is always chosen, and perhaps no other."""
        return 1 - 1 / d if d else 0.0

    def select(self, x: Tensor, at: StepContext) -> Tensor:
        """Return the indices of the entries that reach a threshold estimated from a random sample, ascending."""
        d, k, size = len(x), count(self.ratio, len(x)), count(self.sample, len(x))
        if not d:
            return torch.empty(0, dtype=torch.int64, device=x.device)
        drawn = torch.randint(d, (size,), generator=at.own.fold("dgc_sample", d).generator(), device="cpu").to(x.device)
        threshold = top_k.kth_largest_magnitude(top_k.entries(x, drawn), count(self.ratio, size))
        candidates = top_k.above(x, threshold * _JUST_BELOW)
        if not len(candidates.indices):
            return top_k.largest(x, k).indices
        return (top_k.keep_largest(candidates, k) if 3 * len(candidates.indices) > 4 * k else candidates).indices


EXAMPLES = (DgcSample(0.1), DgcSample(0.1, sample=0.5), DgcSample())
