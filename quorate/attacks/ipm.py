"""IPM, inner product manipulation: the honest mean times a small negative number.

Source: Xie, Koyejo and Gupta, "Fall of empires: breaking Byzantine-tolerant SGD by inner product manipulation", UAI
2019, section 4.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import finite_
from quorate.core.errors import RecipeError
from quorate.exchange.aggregators.mean import mean


@dataclass(frozen=True)
class Ipm(Attack):
    """Send -epsilon times the mean of the honest updates that the colluders know.

    Robust rules bound a distance. Near a minimum, or where honest updates differ much, a short vector of the opposite
    direction lies within that bound. It is closer to each honest update than these are to each other: with a small
    epsilon, Krum and the geometric median ascend. Plain averaging needs epsilon > (n - f) / f to ascend.

    Args:
        epsilon: positive; the source's values were not checked here.

    Raises:
        RecipeError: if epsilon is not positive.
    """

    epsilon: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 0.1
    alike: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 0 < self.epsilon < float("inf"):
            raise RecipeError(f"ipm needs a positive epsilon, got {self.epsilon}", "epsilon = 0.1")

    def forge(self, view: AdversaryView) -> Tensor:
        """Return -epsilon times the honest mean: (d,)."""
        return finite_(mean(view.known).mul_(-self.epsilon))
