"""Gaussian-k sparsification: send the entries above the threshold that k entries of a normal distribution would exceed.

If the number of entries above it is far from k, because they are not distributed normally, the threshold is corrected
by fixed factors. With error feedback, many entries are just below the last threshold, and one factor changes the number
from far too many to almost none.

With `original`, the selection is that of the authors' code. It takes the signed mean and the standard deviation of all
entries, and counts at up to three thresholds. It sends everything above the last of them: that may be nothing, or a
hundred times k.

By default, Quorate deviates from this in three ways. It sends at most 4 k / 3 entries, and if too few exceed the last
threshold, it sends the k largest of those above the lowest one. It counts at up to four thresholds. And it takes the
absolute mean and the standard deviation of a sample.

Source: Shi, Chu, Cheung and See, "Understanding top-k sparsification in distributed deep learning", arXiv 1911.08772,
2019, algorithm 1, and `compression.py` of github.com/hclhkbu/GaussianK-SGD. Biased; use it inside `error_feedback`.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import isfinite, sqrt
from statistics import NormalDist
from typing import Annotated, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import StepContext
from quorate.core.registry import ADDED
from quorate.exchange.codecs.common.sparsifier import Ratio, Sparsifier, count, four_thirds
from quorate.exchange.encoding import top_k

_LOWER, _HIGHER = 0.5, 1.5
_SAMPLE = 65_536
_SHORT = 10_000  # entries; of fewer, torch finds the largest faster than a sample is made


@dataclass(frozen=True)
class GaussianK(Sparsifier):
    """Send about k entries with the largest absolute values: all above a threshold, by default at most 4 k / 3.

    Args:
        ratio: the fraction of the entries that is sent, k / d.
        corrections: how often the threshold may be corrected: halved if fewer than 2 k / 3 entries exceed it, or
            multiplied by 1.5 if more than 4 k / 3 do. With `original`, the last correction has no effect, as in the
            authors' code, which makes three.
        sample: the minimum sample size for estimating mean and standard deviation; an update with fewer than twice as
            many entries is read in full. With 65,536 normal values the deviation errs by 0.3 %; a correction changes
            the threshold by 50 %.
        original: select as the authors' code does: from the mean and deviation of all entries, and without a limit on
            the number of entries that are sent.

    Raises:
        RecipeError: if `sample` is set together with `original`.
    """

    ratio: Ratio = 0.001
    corrections: Annotated[int, Field(ge=0, le=100)] = 3
    sample: Annotated[int, Field(ge=1)] = _SAMPLE
    original: Annotated[bool, ADDED] = False
    exact: ClassVar[bool] = False
    encoding_time: ClassVar[tuple[float, float]] = (260e-6, 2.3e-9)  # seconds per call and per entry

    def __post_init__(self) -> None:
        """Reject a sample size that would have no effect."""
        if self.original and self.sample != _SAMPLE:
            raise RecipeError(
                f"gaussian_k with `original` reads all entries, but `sample` is {self.sample}",
                "leave out `sample`, or set original = false",
            )

    def at_most(self, d: int) -> int:
        """Return 4 k / 3, beyond which only the largest entries are sent; with `original`, d."""
        if self.original:
            return d
        return four_thirds(count(self.ratio, d), d)

    def bound(self, d: int) -> float:
        """Return the error bound 1, since no entry may be selected if the distribution is far from normal."""
        return 1.0 if d else 0.0

    def bell_shaped_bound(self, d: int) -> float:
        """Return (1 - k / d)^2, if k or more entries are chosen; see `TopK.bell_shaped_bound` for the condition."""
        return (1 - count(self.ratio, d) / d) ** 2 if d else 0.0

    def select(self, x: Tensor, at: StepContext) -> Tensor:
        """Return the indices of the entries above the threshold, ascending."""
        if not len(x):
            return torch.empty(0, dtype=torch.int64, device=x.device)
        if self.original:
            return self._select_without_limit(x)
        return self._select_within_limit(x, at)

    def _select_without_limit(self, x: Tensor) -> Tensor:
        """Select as the authors' code does, with one pass over the entries for each threshold."""
        d = len(x)
        k = max(1, int(self.ratio * d))
        mean, deviation = top_k.moments(x)
        deviation *= sqrt(d / max(1, d - 1))  # Bessel's correction, as in `torch.std`
        threshold = mean - deviation * NormalDist().inv_cdf(self.ratio / 2)
        if not isfinite(threshold):  # a square has overflowed; to send nothing would hide that entry for ever
            return top_k.largest(x, k).indices
        # A negative mean can make the threshold negative. The zeros that it selects would add nothing to the sum.
        threshold = max(threshold, 0.0)
        chosen = top_k.above(x, threshold).indices
        for _ in range(self.corrections - 1):
            if 2 * k <= 3 * len(chosen) <= 4 * k:
                break
            threshold *= _LOWER if len(chosen) < k else _HIGHER
            chosen = top_k.above(x, threshold).indices
        return chosen

    def _select_within_limit(self, x: Tensor, at: StepContext) -> Tensor:
        """Select at most 4 k / 3 entries, with one pass over all.

        Counts are only ever compared with 4 k / 3 or less, so it is enough to find the 4 k / 3 + 1 largest entries.
        """
        d, k = len(x), count(self.ratio, len(x))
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


EXAMPLES = (GaussianK(0.1), GaussianK(1.0), GaussianK(), GaussianK(0.1, sample=8), GaussianK(0.1, original=True))
