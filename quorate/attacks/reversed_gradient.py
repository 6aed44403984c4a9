"""Reversed gradient: the worker's own update, times a large negative number.

Source: Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed training via redundant
gradients", ICML 2018, section 5: c = 100.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import finite_
from quorate.core.errors import RecipeError


@dataclass(frozen=True)
class ReversedGradient(Attack):
    """Send -magnitude times the update that the worker has computed itself.

    Plain averaging ascends, and the run diverges, as soon as f magnitude > n - f. No knowledge of other workers'
    updates is needed. Any rule that bounds norms, or selects updates, withstands it.

    Args:
        magnitude: the positive scale factor, c in the source.

    Raises:
        RecipeError: if the magnitude is not positive.
    """

    magnitude: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 100.0

    def __post_init__(self) -> None:
        if not 0 < self.magnitude < float("inf"):
            raise RecipeError(f"reversed_gradient needs a positive magnitude, got {self.magnitude}", "magnitude = 100")

    def forge(self, view: AdversaryView) -> Tensor:
        """Return the own update, reversed and scaled: (d,)."""
        return finite_(view.own * -self.magnitude)
