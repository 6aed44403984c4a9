"""The largest step along a direction that keeps a forged update as close to the honest ones as they are to each other.

Source: Shejwalkar and Houmansadr, "Manipulating the Byzantine: optimizing model poisoning attacks and defenses for
federated learning", NDSS 2021, sections IV-B and V-B. There the factor is found by halving; here it is the root of a
quadratic equation.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import blocks, finite_, moments

Direction = Literal["std", "unit", "sign"]


@dataclass(frozen=True)
class DistanceLimitedAttack(Attack):
    """Send the honest mean, moved against a direction as far as a limit on distances allows.

    Args:
        direction: "std", the standard deviation of each coordinate; "unit", the mean's own direction; or "sign", that
            of its signs. The source finds "std" most harmful with most data.
    """

    direction: Direction = "std"
    alike: ClassVar[bool] = True

    def shift_honest_mean(self, view: AdversaryView, factor: Callable[[Tensor, Tensor, float], float]) -> Tensor:
        """Forge an update (d,) by moving the honest mean against the configured direction, as far as `factor` says.

        Args:
            factor: (inner products (m, m) of the honest updates relative to their mean, inner products (m,) of these
                with the direction, the direction's squared norm) -> how far to go.
        """
        center, deviation = moments(view.known)
        step = {"std": deviation, "unit": center.clone(), "sign": center.sign()}[self.direction]
        scale = max(1e-300, *(abs(float(value)) for value in view.known.aminmax()))
        unit = max(1e-300, float(step.abs().max()))
        m = len(view.known)
        gram, along = (torch.zeros(*shape, dtype=torch.float64, device=center.device) for shape in ((m, m), (m,)))
        square = 0.0
        for start, stop in blocks(view.known):
            rows = (view.known[:, start:stop].double() - center[start:stop].double()) / scale
            direction = step[start:stop].double() / unit
            gram += rows @ rows.T
            along += rows @ direction
            square += float(direction @ direction)
        gram, along = gram.nan_to_num_(0, 0, 0), along.nan_to_num_(0, 0, 0)
        length = factor(gram, along, square) * scale / unit if 0 < square < float("inf") else 0.0
        return finite_((center.double() - length * step.double()).to(center.dtype))


def squared_distances(gram: Tensor) -> Tensor:
    """Return the squared distances (m, m) of updates, from their inner products."""
    norms = gram.diagonal()
    return (norms[:, None] + norms - 2 * gram).clamp_min_(0)
