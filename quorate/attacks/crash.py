"""Crash: the worker sends nothing.

The mildest fault. A rule that needs the updates of all workers waits forever, and one that was configured for n must
count the missing ones.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.core.errors import RecipeError


@dataclass(frozen=True)
class Crash(Attack):
    """Send nothing from a step on, or with some probability; the honest update otherwise.

    Every rule withstands it that aggregates the updates received. The data of the crashed workers are lost, which is a
    bias where workers' data differ.

    Args:
        step: the first step in which the update may be missing.
        probability: the probability that an update is missing from that step on, drawn by every worker in every step.

    Raises:
        RecipeError: if the step is negative or the probability not in (0, 1].
    """

    step: Annotated[int, Field(ge=0)] = 0
    probability: Annotated[float, Field(gt=0, le=1)] = 1.0

    def __post_init__(self) -> None:
        if self.step < 0:
            raise RecipeError(f"crash needs a step of at least 0, got {self.step}", "step = 0")
        if not 0 < self.probability <= 1:
            raise RecipeError(f"crash needs a probability in (0, 1], got {self.probability}", "probability = 1.0")

    def forge(self, view: AdversaryView) -> Tensor | None:
        """Return None, or a copy of the honest update: (d,)."""
        if view.at.step < self.step:
            return view.own.clone()
        drawn = float(torch.rand((), generator=view.at.own.fold("crash").generator(), dtype=torch.float64))
        return None if drawn < self.probability else view.own.clone()


EXAMPLES = (Crash(), Crash(step=5), Crash(probability=0.5))
