"""The most harmful ALIE: a line search for z against the known aggregation rule.

Source: Baruch, Baruch and Goldberg, "A little is enough: circumventing defenses for distributed learning", NeurIPS
2019, for the forged update; the search is described in `quorate.attacks.common.line_search`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.attacks import AdversaryView
from quorate.attacks.common.line_search import SearchingAttack, most_harmful
from quorate.attacks.common.statistics import finite_, moments


@dataclass(frozen=True)
class BestAlie(SearchingAttack):
    """Send mean - z deviation, with the z that moves the aggregate furthest from the honest mean.

    The strongest general attack of this folder against rules that select updates, because it ends just inside what they
    accept. It takes the time of `evaluations` aggregations in every round. Defences against `alie` also help here.
    Plain averaging is moved as far as `most` allows.

    Args:
        most: the largest z tried; the smallest is a thousandth of it.
        evaluations: the number of calls of the aggregator.

    Raises:
        RecipeError: if `most` is not positive, or there are fewer than 2 evaluations.
    """

    needs_other_updates: ClassVar[bool] = True

    def forge(self, view: AdversaryView) -> Tensor:
        """Return mean - z deviation of the known updates: (d,)."""
        center, deviation = moments(view.known)

        def make_update(z: float) -> Tensor:
            """Return the honest mean minus z standard deviations."""
            return finite_(center.sub(deviation, alpha=z))

        return most_harmful(view, center, make_update, self.most, self.evaluations)
