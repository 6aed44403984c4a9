"""Slow drip: a small bias in the same direction in every step.

Ours. In one step it can't be distinguished from honest noise; over many, noise averages out and the bias accumulates.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import finite_, moments, signs
from quorate.core.errors import RecipeError


@dataclass(frozen=True)
class SlowDrip(Attack):
    """Send the honest mean plus a small multiple of the standard deviation, in one direction for the whole run.

    The direction is a sign per coordinate, drawn once from the run's seed. The forged update is closer to the mean than
    any honest one, so that rules that select updates prefer it. Rules whose error vanishes with the distance of the
    forged updates bound the damage. Sums over many steps detect it, such as worker momentum or accumulated outlier
    scores.

    Args:
        strength: the size of the bias per coordinate, in standard deviations of the honest updates.

    Raises:
        RecipeError: if the strength is not positive.
    """

    strength: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 0.3
    alike: ClassVar[bool] = True
    needs_other_updates: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 0 < self.strength < float("inf"):
            raise RecipeError(f"slow_drip needs a positive strength, got {self.strength}", "strength = 0.3")

    def forge(self, view: AdversaryView) -> Tensor:
        """Return the honest mean (d,), shifted by `strength` standard deviations in a fixed direction."""
        center, deviation = moments(view.known)
        direction = signs(view.at.rand.fold("slow_drip"), center)
        return finite_(center.addcmul_(deviation, direction, value=self.strength))
