"""ALIE, a little is enough: the honest mean, shifted by less than honest updates differ from each other.

Source: Baruch, Baruch and Goldberg, "A little is enough: circumventing defenses for distributed learning", NeurIPS
2019, algorithm 3.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import isfinite
from statistics import NormalDist
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import finite_, moments
from quorate.core.errors import RecipeError


def z_max(n: int, f: int) -> float:
    """Return ALIE's default shift z: the largest for which the f attackers and enough honest workers form a majority.

    z = Phi^-1((n - f - s) / (n - f)), where s = floor(n / 2 + 1) - f is the number of honest supporters that are
    needed. Where the formula is negative, as it is when more than half of the honest workers are needed, z is 0. Where
    none are needed, z is that of half a worker.

    Args:
        n: the number of workers.
        f: the number of Byzantine workers, less than n.
    """
    honest, supporters = n - f, n // 2 + 1 - f
    share = 1 - max(supporters, 0.5) / honest
    return max(0.0, NormalDist().inv_cdf(share)) if share > 0 else 0.0


@dataclass(frozen=True)
class Alie(Attack):
    """Send the honest mean minus z standard deviations, coordinate by coordinate.

    The shift has the same sign in every step and lies within the variance of the honest updates. Median, trimmed mean
    and Krum therefore accept it, and are harmed more than averaging. The more honest updates differ, the larger the
    shift can be. Worker momentum, nearest-neighbour mixing and spectral filters remove most of its effect.

    Args:
        z: the shift in standard deviations; None: the source's value for this number of workers, which is 0 if few
            workers are Byzantine. A usual value is 1.5.

    Raises:
        RecipeError: if z is not finite.
    """

    z: Annotated[float, Field(allow_inf_nan=False)] | None = None
    alike: ClassVar[bool] = True
    needs_other_updates: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if self.z is not None and not isfinite(self.z):
            raise RecipeError(f"alie needs a finite z, got {self.z}", "z = 1.5")

    def forge(self, view: AdversaryView) -> Tensor:
        """Return mean - z deviation of the known updates: (d,)."""
        center, deviation = moments(view.known)
        z = z_max(view.n, view.f) if self.z is None else self.z
        return finite_(center.sub_(deviation, alpha=z))


EXAMPLES = (Alie(), Alie(1.5))
