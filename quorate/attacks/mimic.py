"""Mimic: all colluders copy the update of one honest worker.

Source: Karimireddy, He and Jaggi, "Byzantine-robust learning on heterogeneous datasets via bucketing", ICLR 2022,
section 3; they follow the direction of largest variance over many steps, here it is that of a single round.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.attacks.common.statistics import blocks
from quorate.core.errors import RecipeError
from quorate.exchange.aggregators.mean import mean


@dataclass(frozen=True)
class Mimic(Attack):
    """Send a copy of one honest update, so that it counts f + 1 times and others look like outliers.

    Each update is a correct one, and no rule that considers a single round can detect the attack. It does harm where
    workers' data differ: rules that select updates then train on the data of a few workers only. Nearest-neighbour
    mixing and bucketing bound the damage.

    Args:
        rank: the rank of the worker to copy; if that worker is Byzantine or its update is not known, the next one,
            modulo the number of workers. None: the worker furthest from the mean along the direction in which the known
            updates vary most.

    Raises:
        RecipeError: if the rank is negative.
    """

    rank: Annotated[int, Field(ge=0)] | None = None
    alike: ClassVar[bool] = True
    needs_other_updates: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if self.rank is not None and self.rank < 0:
            raise RecipeError(f"mimic needs a rank of at least 0, got {self.rank}", "rank = 0")

    def forge(self, view: AdversaryView) -> Tensor:
        """Return a copy of one of the known updates: (d,)."""
        return view.known[_furthest(view.known) if self.rank is None else self._row_for_rank(view, self.rank)].clone()

    def _row_for_rank(self, view: AdversaryView, rank: int) -> int:
        """Return the row of `view.known` with this rank's update, or else with the next known rank's."""
        size, m = view.at.size, len(view.known)
        honest = [each for each in range(size) if each not in view.byzantine]
        ranks = honest if m == len(honest) else list(view.byzantine) if m == view.f else list(range(m))
        return min(range(m), key=lambda row: (ranks[row] - rank) % max(size, m))


def _furthest(known: Tensor) -> int:
    """Return the row of (m, d) with the largest component, in absolute value, along the first principal direction.

    It is found from the Gram matrix of the centred rows; of equally distant rows, the first. O(m^2 d).
    """
    center, m = mean(known), len(known)
    low, high = known.aminmax()
    scale = max(1e-300, abs(float(low)), abs(float(high)))
    gram = torch.zeros(m, m, dtype=torch.float64, device=known.device)
    for start, stop in blocks(known):
        rows = (known[:, start:stop].double() - center[start:stop].double()) / scale
        gram += rows @ rows.T
    component = torch.linalg.eigh(gram.nan_to_num_(0, 0, 0)).eigenvectors[:, -1].abs()
    return int((component > component.max() * (1 - 1e-9)).nonzero()[0])
