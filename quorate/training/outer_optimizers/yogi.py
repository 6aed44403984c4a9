"""FedYogi: the Yogi optimizer on the pseudo-gradients of rounds; its second moment changes in additive steps.

Source: Reddi et al., "Adaptive federated optimization", ICLR 2021, algorithm 2, which corrects no bias.
The default settings are those of Flower's FedYogi, checked there and not in the paper.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.training.outer_optimizers.adam import Adam


@dataclass(frozen=True)
class Yogi(Adam):
    """FedYogi: step by m / (sqrt(v) + adaptivity); v moves towards the squared pseudo-gradient by (1 - beta2) g^2.

    Args:
        lr: the learning rate, eta in the paper.
        beta1: decay rate of the first moment m.
        beta2: decay rate of the second moment v.
        adaptivity: positive term added to the square root of v, tau in the paper; v starts at its square.

    Raises:
        RecipeError: if a setting is out of its range.
    """

    elementwise: ClassVar[bool] = True  # `step` may get any slice of the parameters and of the state

    def second_moment(self, square: Tensor, pseudo_gradient: Tensor) -> None:
        """Move `square` in place towards the squared pseudo-gradient g^2, by the additive step (1 - beta2) g^2."""
        new = pseudo_gradient.square()
        square.addcmul_(new, (square - new).sign_(), value=self.beta2 - 1)
