"""The selection of RedSync: a threshold by bisection between the mean and the maximum of the magnitudes.

Source: Fang, Fu, Yang and Hsieh, "RedSync: reducing synchronization bandwidth for distributed deep learning training
system", Journal of Parallel and Distributed Computing 133, 2019. Biased; use it inside `error_feedback`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.prng import StepContext
from quorate.exchange.codecs.common.sparsifier import Ratio, Sparsifier, count
from quorate.exchange.encoding import top_k


@dataclass(frozen=True)
class Redsync(Sparsifier):
    """Send the k to 2 k entries with the largest absolute values, using a threshold found by bisection.

    Args:
        ratio: the fraction of the entries that is sent, k / d.
        trim: whether to send only the k largest of the entries found.
        tolerance: the interval width at which bisection ends, relative to the distance from mean to maximum. The code
            of Shi et al., 2019, uses 0.2, with which it often ends far from k.
    """

    ratio: Ratio = 0.001
    trim: bool = False
    tolerance: Annotated[float, Field(ge=1e-6, lt=1)] = 0.001
    exact: ClassVar[bool] = False
    encoding_time: ClassVar[tuple[float, float]] = (350e-6, 4.0e-9)  # seconds per call and per entry

    def at_most(self, d: int) -> int:
        """Return 2 k, or k if trimmed; if more exceed the last threshold, the largest ones are sent."""
        return min(d, (1 if self.trim else 2) * count(self.ratio, d))

    def bound(self, d: int) -> float:
        """Return the error bound 1, since no entry may be selected if bisection ends early."""
        return 1.0 if d else 0.0

    def select(self, x: Tensor, at: StepContext) -> Tensor:
        """Return the indices of the entries above the threshold, ascending.

        Counts are only ever compared with 2 k or less, so the 2 k largest entries are found first, and bisection counts
        among them.
        """
        d, k = len(x), count(self.ratio, len(x))
        if not d:
            return torch.empty(0, dtype=torch.int64, device=x.device)
        mean, top = top_k.mean_and_largest_magnitude(x)
        candidates = top_k.largest(x, min(d, 2 * k))
        ordered = candidates.magnitudes.sort().values
        low, high, threshold = 0.0, 1.0, mean
        while high - low > self.tolerance:
            middle = (low + high) / 2
            threshold = mean + middle * (top - mean)
            exceed = len(ordered) - int(torch.searchsorted(ordered, threshold, right=True))
            if k < exceed < 2 * k:
                break
            low, high = (low, middle) if exceed <= k else (middle, high)
        return top_k.keep_largest(candidates.above(threshold), self.at_most(d)).indices


EXAMPLES = (Redsync(0.1), Redsync(0.1, trim=True), Redsync(0.3, tolerance=0.2))
