"""Equivocation: different updates to different peers.

Source: Lamport, Shostak and Pease, "The Byzantine generals problem", ACM TOPLAS 4(3), 1982, for the fault; He,
Karimireddy and Jaggi, "Byzantine-robust decentralized learning via ClippedGossip", 2022, for driving the honest workers
of a graph apart.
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
class Equivocate(Attack):
    """Shift the update for peers of even rank in a fixed direction, and that for peers of odd rank in the opposite one.

    In decentralised training it drives honest neighbours apart although each update resembles an honest one. Clipped
    gossip and nearest-neighbour mixing bound its effect. A server, or a collective, receives one update only: that for
    even ranks. The direction is a sign per coordinate, drawn once from the run's seed.

    Args:
        strength: the distance from the honest mean in each coordinate, in standard deviations of the honest updates.

    Raises:
        RecipeError: if the strength is not positive.
    """

    strength: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 1.5
    alike: ClassVar[bool] = True
    needs_other_updates: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 0 < self.strength < float("inf"):
            raise RecipeError(f"equivocate needs a positive strength, got {self.strength}", "strength = 1.5")

    def forge(self, view: AdversaryView) -> Tensor:
        """Return the update for peers of even rank: (d,)."""
        return self.forge_for(view, 0)

    def forge_for(self, view: AdversaryView, peer: int) -> Tensor:
        """Return mean + strength deviation sign for an even peer, mean - strength deviation sign for an odd one."""
        center, deviation = moments(view.known)
        direction = signs(view.at.rand.fold("equivocate"), center)
        return finite_(center.addcmul_(deviation, direction, value=-self.strength if peer % 2 else self.strength))
