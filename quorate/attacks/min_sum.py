"""Min-Sum: as far from the honest mean as possible, but no further from all honest updates than one of them is.

Source: Shejwalkar and Houmansadr, "Manipulating the Byzantine: optimizing model poisoning attacks and defenses for
federated learning", NDSS 2021, equation 10.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.attacks import AdversaryView
from quorate.attacks.common.distance_limit import DistanceLimitedAttack, squared_distances


@dataclass(frozen=True)
class MinSum(DistanceLimitedAttack):
    """Stay within the largest sum of squared distances that an honest update has to the others.

    Rules that add up distances, such as Krum, accept it. It moves less than `min_max`.

    Args:
        direction: "std", the standard deviation of each coordinate; "unit", the mean's own direction; or "sign", that
            of its signs. The source finds "std" most harmful with most data.
    """

    needs_other_updates: ClassVar[bool] = True

    def forge(self, view: AdversaryView) -> Tensor:
        """Return the forged update (d,)."""
        return self.shift_honest_mean(view, _largest_step)


def _largest_step(gram: Tensor, along: Tensor, square: float) -> float:
    """Return the step at which the forged update's sum of squared distances reaches the largest honest one."""
    room = squared_distances(gram).sum(dim=1).max() - gram.diagonal().sum()
    return float((room.clamp_min(0) / (len(gram) * square)).sqrt())


EXAMPLES = (MinSum(), MinSum("unit"), MinSum("sign"))
