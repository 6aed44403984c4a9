"""Sign flip: the negated honest mean.

Source: Li, Xu, Chen, Giannakis and Ling, "RSA: Byzantine-robust stochastic aggregation methods for distributed learning
from heterogeneous datasets", AAAI 2019, the sign-flipping attack; there each worker negates, and scales, its own.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import finite_
from quorate.exchange.aggregators.mean import mean


@dataclass(frozen=True)
class SignFlip(Attack):
    """Send the negated mean of the honest updates that the colluders know.

    Plain averaging only slows down: its steps shrink to 1 - 2 f / n of their length. The forged update has the norm of
    the honest mean, so that norm clipping has no effect. Rules that compare distances detect it where honest updates
    resemble each other.
    """

    alike: ClassVar[bool] = True

    def forge(self, view: AdversaryView) -> Tensor:
        """Return the negated honest mean: (d,)."""
        return finite_(mean(view.known).neg_())
