"""Entries that are not finite: NaN, or plus or minus infinity.

Missing from published catalogues; a worker that has diverged or overheats sends the same without any intent.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil
from typing import Annotated, Literal

import torch
from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.core.errors import RecipeError


@dataclass(frozen=True)
class NotFinite(Attack):
    """Send an update of which some entries, or all, are not finite.

    One such update makes every sum of the updates NaN or infinite, and a rule that compares distances with NaN may
    select that very update. It has no effect where updates that are not finite are screened first.

    Args:
        value: the number that replaces entries.
        share: the fraction of the entries that are replaced, in (0, 1], at least one entry; the rest stay honest. The
            indices are drawn anew in every round, and are the same for all colluders.

    Raises:
        RecipeError: if the share is not in (0, 1], or the value is none of the three.
    """

    value: Literal["nan", "inf", "-inf"] = "nan"
    share: Annotated[float, Field(gt=0, le=1)] = 1.0

    def __post_init__(self) -> None:
        if self.value not in ("nan", "inf", "-inf"):
            raise RecipeError(f'not_finite needs "nan", "inf" or "-inf", got {self.value!r}', 'value = "nan"')
        if not 0 < self.share <= 1:
            raise RecipeError(f"not_finite needs a share of the entries in (0, 1], got {self.share}", "share = 1.0")

    def forge(self, view: AdversaryView) -> Tensor:
        """Return the worker's own update, with entries replaced: (d,)."""
        d = len(view.own)
        if self.share == 1:
            return torch.full_like(view.own, float(self.value))
        forged = view.own.clone()
        indices = torch.randperm(d, generator=view.at.shared.fold("not_finite").generator())
        forged[indices[: ceil(self.share * d)].to(forged.device)] = float(self.value)
        return forged


EXAMPLES = (NotFinite(), NotFinite("inf"), NotFinite("-inf"), NotFinite("nan", share=0.01))
