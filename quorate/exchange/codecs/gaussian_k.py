"""Gaussian-k sparsification: send the entries above the threshold that k entries of a normal distribution would exceed.

If the number of entries above it is far from k, because they are not distributed normally, it is corrected by fixed
factors. With error feedback, many entries are just below the last threshold, and one factor changes the number from far
too many to almost none: then, unlike in the source, the k largest of those above the lowest threshold tried are sent.

The source reads all entries for mean and standard deviation, and again to count for each threshold. Here mean and
deviation are those of a sample, and one pass finds the largest entries, among which all thresholds are counted.

Source: Shi, Chu, Cheung and See, "Understanding top-k sparsification in distributed deep learning", arXiv 1911.08772,
2019, algorithm 1, with the constants of the authors' code. Biased; use it inside `error_feedback`.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import isfinite
from statistics import NormalDist
from typing import Annotated, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from quorate.core.prng import StepContext
from quorate.exchange.codecs._sparsifier import Ratio, Sparsifier, count, four_thirds
from quorate.exchange.encoding import top_k

_LOWER, _HIGHER = 0.5, 1.5
_SHORT = 10_000  # entries; of fewer, torch finds the largest faster than a sample is made


@dataclass(frozen=True)
class GaussianK(Sparsifier):
    """Send about k entries with the largest absolute values: all above a threshold, but at most 4 k / 3.

    Args:
        ratio: the fraction of the entries that is sent, k / d.
        corrections: how often the threshold may be corrected: halved if fewer than 2 k / 3 entries exceed it, or
            multiplied by 1.5 if more than 4 k / 3 do.
        sample: the minimum sample size for estimating mean and standard deviation; an update with fewer than twice as
            many entries is read in full. With 65,536 normal values the deviation errs by 0.3 %; a correction changes
            the threshold by 50 %.
    """

    ratio: Ratio = 0.001
    corrections: Annotated[int, Field(ge=0, le=100)] = 3
    sample: Annotated[int, Field(ge=1)] = 65_536
    exact: ClassVar[bool] = False
    encoding_time: ClassVar[tuple[float, float]] = (260e-6, 2.3e-9)  # seconds per call and per entry

    def at_most(self, d: int) -> int:
        """Return 4 k / 3; if more exceed the last threshold, the largest ones are sent."""
        return four_thirds(count(self.ratio, d), d)

    def bound(self, d: int) -> float:
        """Return the error bound 1, since no entry may be selected if the distribution is far from normal."""
        return 1.0 if d else 0.0

    def bell_shaped_bound(self, d: int) -> float:
        """Return (1 - k / d)^2, if k or more entries are chosen; see `TopK.bell_shaped_bound` for the condition."""
        return (1 - count(self.ratio, d) / d) ** 2 if d else 0.0

    def select(self, x: Tensor, at: StepContext) -> Tensor:
        """Return the indices of the entries above the threshold, ascending.

        Counts are only ever compared with 4 k / 3 or less, so it is enough to find the 4 k / 3 + 1 largest entries.
        """
        d, k = len(x), count(self.ratio, len(x))
        if not d:
            return torch.empty(0, dtype=torch.int64, device=x.device)
        sample = (
            x if d < 2 * self.sample else top_k.strided_sample(x, self.sample, at.own.fold("gaussian_k", d).seed, 1)
        )
        mean, deviation = top_k.moments(sample)
        lowest = threshold = abs(mean) + deviation * NormalDist().inv_cdf(1 - k / (2 * d))
        find = top_k.plain_largest if d < _SHORT else top_k.at_least
        candidates = find(x, min(d, self.at_most(d) + 1))
        if not isfinite(threshold):  # a square has overflowed; to send nothing would hide that entry for ever
            return top_k.keep_largest(candidates, k).indices
        magnitudes = candidates.magnitudes.cpu().numpy()

        def count_above(threshold: float) -> int:
            return int(np.count_nonzero(magnitudes > threshold))

        chosen = count_above(threshold)
        for _ in range(self.corrections):
            if 2 * k <= 3 * chosen <= 4 * k:
                break
            threshold *= _LOWER if chosen < k else _HIGHER
            lowest, chosen = min(lowest, threshold), count_above(threshold)
        if 3 * chosen < 2 * k:
            chosen = min(k, count_above(lowest))
        return top_k.keep_largest(candidates, min(chosen, self.at_most(d))).indices


EXAMPLES = (GaussianK(0.1), GaussianK(1.0), GaussianK(), GaussianK(0.1, sample=8))
