"""Threshold sparsification: send the entries whose absolute values exceed a fixed number.

Source: Strom, "Scalable distributed DNN training using commodity GPU cloud computing", Interspeech 2015, section 3,
without its quantisation. Biased; use it inside `error_feedback`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from quorate.core.prng import StepContext
from quorate.exchange.codecs.common.sparsifier import Ratio, Sparsifier, count
from quorate.exchange.encoding import top_k


@dataclass(frozen=True)
class Threshold(Sparsifier):
    """Send every entry whose absolute value exceeds a threshold, up to a maximum count.

    Args:
        value: the threshold, in the update's own unit.
        most_ratio: the largest fraction of all entries that is sent; if more exceed the threshold, the largest ones are
            sent.
    """

    value: Annotated[float, Field(ge=0)]
    most_ratio: Ratio = 0.01
    exact: ClassVar[bool] = False
    encoding_time: ClassVar[tuple[float, float]] = (185e-6, 16e-9)  # seconds per call and per entry

    def at_most(self, d: int) -> int:
        """Return the largest number of entries that `most_ratio` allows."""
        return count(self.most_ratio, d)

    def bound(self, d: int) -> float:
        """Return the error bound 1, since no entry may exceed the threshold."""
        return 1.0 if d else 0.0

    def select(self, x: Tensor, at: StepContext) -> Tensor:
        """Return the indices of the entries above the threshold, ascending."""
        return top_k.keep_largest(top_k.above(x, self.value), self.at_most(len(x))).indices


EXAMPLES = (Threshold(0.5, most_ratio=0.5), Threshold(0.0, most_ratio=1.0), Threshold(1e9))
