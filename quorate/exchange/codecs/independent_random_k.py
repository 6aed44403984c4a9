"""Random-k sparsification in which each worker draws its own entries, and sends their indices.

It is a baseline for sparsifiers that select large entries: its messages have the same form, take the same route, and
can have the same warm-up. `random_k` needs fewer bytes, because all workers draw the same entries.

Source: Stich, Cordonnier and Jaggi, "Sparsified SGD with memory", NeurIPS 2018, definition 2.1. Biased; use it inside
`error_feedback`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.prng import StepContext
from quorate.exchange.codecs.common.sparsifier import Ratio, Sparsifier, count, draw_distinct


@dataclass(frozen=True)
class IndependentRandomK(Sparsifier):
    """Send k random entries, different ones on each worker and in every step.

    Args:
        ratio: the fraction of the entries that is sent, k / d.
    """

    ratio: Ratio = 0.001
    exact: ClassVar[bool] = True
    encoding_time: ClassVar[tuple[float, float]] = (145e-6, 1.1e-9)  # seconds per call and per entry, as for random_k

    def at_most(self, d: int) -> int:
        """Return k, the number of entries that are sent out of d."""
        return count(self.ratio, d)

    def bound(self, d: int) -> float:
        """Return the error bound 1 - k / d, which is the expected relative error of any update."""
        if not d:
            return 0.0
        return 1 - self.at_most(d) / d

    def select(self, x: Tensor, at: StepContext) -> Tensor:
        """Return k random indices, ascending."""
        d = len(x)
        return draw_distinct(self.at_most(d), d, at.own.fold("independent_random_k", d)).to(x.device)


EXAMPLES = (IndependentRandomK(0.1), IndependentRandomK(1.0))
