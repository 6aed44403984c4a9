"""Constant: the same number in every entry.

Source: Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed training via redundant
gradients", ICML 2018, section 5: -100.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import isfinite
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import clamp_to_dtype
from quorate.core.errors import RecipeError


@dataclass(frozen=True)
class Constant(Attack):
    """Send one number in every entry, in every step.

    Breaks plain averaging. All colluders send the same update. Rules that look for close neighbours mistake that for
    agreement once there are more Byzantine workers than their f. Below that, any robust rule withstands it.

    Args:
        value: the number; it is clamped to the range of the updates' dtype.

    Raises:
        RecipeError: if the value is not finite.
    """

    value: Annotated[float, Field(allow_inf_nan=False)] = -100.0
    alike: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not isfinite(self.value):
            raise RecipeError(f"constant needs a finite value, got {self.value}", 'name = "not_finite"')

    def forge(self, view: AdversaryView) -> Tensor:
        """Return the constant: (d,)."""
        return torch.full_like(view.own, clamp_to_dtype(self.value, view.own))


EXAMPLES = (Constant(), Constant(0.0))
