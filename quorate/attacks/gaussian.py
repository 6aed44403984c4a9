"""Gaussian: noise in place of an update.

Source: Blanchard, El Mhamdi, Guerraoui and Stainer, "Machine learning with adversaries: Byzantine tolerant gradient
descent", NeurIPS 2017, section on experiments: mean 0. Their deviation of 200 was not checked here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import finite_
from quorate.core.errors import RecipeError


@dataclass(frozen=True)
class Gaussian(Attack):
    """Send independent normal noise of mean 0; every colluder draws its own, anew in every step.

    Under plain averaging the noise dominates the honest updates, and the model does a random walk. It has no preferred
    direction: rules that bound norms withstand it, and so do the median and similar rules.

    Args:
        deviation: the standard deviation of every entry, in the units of an update.
        relative: the deviation is a multiple of the root mean square of the worker's own update: 1 is noise of a
            plausible norm.

    Raises:
        RecipeError: if the deviation is not positive.
    """

    deviation: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 200.0
    relative: bool = False

    def __post_init__(self) -> None:
        if not 0 < self.deviation < float("inf"):
            raise RecipeError(f"gaussian needs a positive deviation, got {self.deviation}", "deviation = 200.0")

    def forge(self, view: AdversaryView) -> Tensor:
        """Return noise: (d,)."""
        generator = view.at.own.fold("gaussian").generator()
        noise = torch.randn(len(view.own), generator=generator).to(view.own.device, view.own.dtype)
        unit = float(view.own.double().square().mean().sqrt()) if self.relative else 1.0
        return finite_(noise.mul_(self.deviation * unit))


EXAMPLES = (Gaussian(), Gaussian(1.0, relative=True))
