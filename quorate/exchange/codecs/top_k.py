"""Top-k sparsification: send the largest entries of an update and their indices.

Source: Aji and Heafield, "Sparse communication for distributed gradient descent", EMNLP 2017. Biased; use it inside
`error_feedback`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.prng import StepContext
from quorate.exchange.codecs.common.sparsifier import Ratio, Sparsifier, count
from quorate.exchange.encoding import top_k


@dataclass(frozen=True)
class TopK(Sparsifier):
    """Send exactly the k entries with the largest absolute values.

    Args:
        ratio: the fraction of the entries that is sent, k / d.
    """

    ratio: Ratio = 0.001
    exact: ClassVar[bool] = True
    encoding_time: ClassVar[tuple[float, float]] = (220e-6, 1.7e-9)  # seconds per call and per entry

    def at_most(self, d: int) -> int:
        """Return k, the number of entries that are sent out of d."""
        return count(self.ratio, d)

    def bound(self, d: int) -> float:
        """Return the error bound 1 - k / d, which a constant update reaches."""
        if not d:
            return 0.0
        return 1 - self.at_most(d) / d

    def bell_shaped_bound(self, d: int) -> float:
        """Return (1 - k / d)^2, the bound if the squares of the entries, in order, fall to 0 as a convex function.

        Source:
            Shi, Chu, Cheung and See, "Understanding top-k sparsification in distributed deep learning",
            arXiv 1911.08772, 2019, where this is what a bell-shaped distribution means.
        """
        return self.bound(d) ** 2

    def select(self, x: Tensor, at: StepContext) -> Tensor:
        """Return the indices of the k largest-magnitude entries, ascending; ties are broken arbitrarily."""
        return top_k.largest(x, self.at_most(len(x))).indices


EXAMPLES = (TopK(0.1), TopK(1.0), TopK())
