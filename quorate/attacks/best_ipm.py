"""The most harmful IPM: a line search for epsilon against the known aggregation rule.

Source: Xie, Koyejo and Gupta, "Fall of empires: breaking Byzantine-tolerant SGD by inner product manipulation", UAI
2019, for the forged update; the search is described in `quorate.attacks.common.line_search`.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from quorate.attacks import AdversaryView
from quorate.attacks.common.line_search import SearchingAttack, most_harmful
from quorate.attacks.common.statistics import finite_
from quorate.exchange.aggregators.mean import mean


@dataclass(frozen=True)
class BestIpm(SearchingAttack):
    """Send -epsilon times the honest mean, with the epsilon that moves the aggregate furthest from that mean.

    It takes the time of `evaluations` aggregations in every round. Defences against `ipm` also help here. Plain
    averaging is moved as far as `most` allows.

    Args:
        most: the largest epsilon tried; the smallest is a thousandth of it.
        evaluations: the number of calls of the aggregator.

    Raises:
        RecipeError: if `most` is not positive, or there are fewer than 2 evaluations.
    """

    def forge(self, view: AdversaryView) -> Tensor:
        """Return -epsilon times the honest mean: (d,)."""
        center = mean(view.known)

        def make_update(epsilon: float) -> Tensor:
            """Return -epsilon times the honest mean."""
            return finite_(center * -epsilon)

        return most_harmful(view, center, make_update, self.most, self.evaluations)
