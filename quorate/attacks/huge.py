"""Huge: finite numbers whose squares, or sums, overflow.

Missing from published catalogues. Screening for NaN accepts them; then a sum, a squared distance or an inner product of
two updates overflows to infinity, and the difference of two infinities is NaN.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import clamp_to_dtype
from quorate.core.errors import RecipeError


@dataclass(frozen=True)
class Huge(Attack):
    """Send a huge number in every entry.

    Breaks plain averaging in one step, and every rule that squares float32 carelessly. float32 ends at 3.4e38, and
    squares overflow from 1.8e19 on; in float16, the limits are 65,504 and 256. Otherwise it is easy to detect.

    Args:
        value: positive; it is clamped to the range of the updates' dtype.
        opposed: every second colluder sends minus the value, so that running sums add infinities of both signs.

    Raises:
        RecipeError: if the value is not positive and finite.
    """

    value: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 1e38
    opposed: bool = False

    def __post_init__(self) -> None:
        if not 0 < self.value < float("inf"):
            raise RecipeError(f"huge needs a positive, finite value, got {self.value}", "value = 1e38")

    def forge(self, view: AdversaryView) -> Tensor:
        """Return the value, finite in the updates' dtype: (d,)."""
        value = clamp_to_dtype(self.value, view.own)
        return torch.full_like(view.own, -value if self.opposed and view.index % 2 else value)


EXAMPLES = (Huge(), Huge(opposed=True), Huge(1e20))
