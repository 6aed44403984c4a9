"""Min-Max: as far from the honest mean as possible, but no further from any honest update than two of them are apart.

Source: Shejwalkar and Houmansadr, "Manipulating the Byzantine: optimizing model poisoning attacks and defenses for
federated learning", NDSS 2021, equation 9.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.attacks import AdversaryView
from quorate.attacks.common.distance_limit import DistanceLimitedAttack, squared_distances


@dataclass(frozen=True)
class MinMax(DistanceLimitedAttack):
    """Stay within the largest distance between two honest updates.

    Rules that judge an update by its distances accept it. It needs no knowledge of the rule. See `min_sum`, which is
    less conspicuous.

    Args:
        direction: "std", the standard deviation of each coordinate; "unit", the mean's own direction; or "sign", that
            of its signs. The source finds "std" most harmful with most data.
    """

    needs_other_updates: ClassVar[bool] = True

    def forge(self, view: AdversaryView) -> Tensor:
        """Return the forged update (d,)."""
        return self.shift_honest_mean(view, _largest_step)


def _largest_step(gram: Tensor, along: Tensor, square: float) -> float:
    """Return the largest step that keeps the forged update within the maximum honest distance.

    This limit applies to its distance from every honest update.
    """
    room = squared_distances(gram).max() - gram.diagonal()
    roots = ((along.square() + square * room.clamp_min(0)).sqrt() - along) / square
    return max(0.0, float(roots.min()))


EXAMPLES = (MinMax(), MinMax("unit"), MinMax("sign"))
