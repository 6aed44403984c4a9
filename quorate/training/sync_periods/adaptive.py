"""Adaptive periodic averaging (ADPSGD): the period follows the variance of the parameters across workers.

Every synchronisation measures S, the variance of the parameters across workers, by an all-reduce of one number. In the
first part of the run the period is constant, and C, the mean of S over the learning rate, is estimated. Then the period
grows by one if S is small compared with C times the learning rate, and shrinks by one if S is large.

Source: Jiang and Agrawal, "Adaptive periodic averaging: a practical approach to reducing communication in distributed
learning", arXiv 2007.06134, 2020, algorithm 2. Not AD-PSGD, which is asynchronous gossip. The four constants are from
memory of the paper, not checked against it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.trees import Tree
from quorate.training.sync_periods import Need, Statistics, scalar


@dataclass(frozen=True)
class Adaptive:
    """Adapt the period to the variance of the parameters across workers.

    Args:
        initial: the first period, in steps.
        sampling: the initial fraction of the run's steps in which the typical variance is estimated.
        low: the period grows if the variance divided by the learning rate falls below this multiple of its typical
            value.
        high: the period shrinks if that ratio exceeds this multiple of its typical value.

    Raises:
        RecipeError: if a value is out of its range.
    """

    initial: int = 4
    sampling: float = 0.25
    low: float = 0.7
    high: float = 1.3
    needs: ClassVar[frozenset[Need]] = frozenset(["variance"])

    def __post_init__(self) -> None:
        """Validate the initial period, the sampling fraction and the bounds on the variance."""
        if self.initial < 1:
            raise RecipeError(f"`initial` is the first period in steps, at least 1; got {self.initial}", "initial = 4")
        if not 0 <= self.sampling <= 1:
            raise RecipeError(
                f"`sampling` is a fraction of the steps, in [0, 1]; got {self.sampling}", "sampling = 0.25"
            )
        if not 0 <= self.low <= self.high:
            raise RecipeError(
                f"`low` and `high` bound the variance, 0 <= low <= high; got {self.low} and {self.high}",
                "low = 0.7\nhigh = 1.3",
            )

    def init(self) -> Tree:
        """Return the state before the first step, with the initial period and zeroed variance statistics."""
        return _make_state(self.initial, 0, 0.0, 0, 0.0)

    def due(self, state: Tree, step: int) -> bool:
        """Return whether the current period has elapsed since the last synchronisation."""
        return step - scalar(state, "last") >= scalar(state, "period")

    def next(self, state: Tree, statistics: Statistics) -> Tree:
        """Early in the run, update the typical variance per learning rate; later, change the period by at most one."""
        period, mean, count = int(scalar(state, "period")), scalar(state, "mean"), int(scalar(state, "count"))
        variance, rate = statistics.variance, statistics.learning_rate
        if count == 0 or statistics.step < self.sampling * statistics.steps:
            ratio = variance / rate if rate > 0 else inf  # in the first step of a warm-up the rate may be 0
            if ratio < inf:
                count += 1
                mean += (ratio - mean) / count
        elif variance < self.low * rate * mean:
            period += 1
        elif variance > self.high * rate * mean:
            period = max(1, period - 1)
        return _make_state(period, statistics.step, mean, count, variance)

    def over(self, state: Tree) -> bool:
        """Return False, because this period never ends a run early."""
        return False

    def metrics(self, state: Tree) -> Mapping[str, float]:
        """Return the current period and the last measured variance of the parameters across workers."""
        return {"period": scalar(state, "period"), "variance": scalar(state, "variance")}


def _make_state(period: int, last: int, mean: float, count: int, variance: float) -> Tree:
    """Pack the period, the last synchronisation's step and the variance statistics into scalar tensors."""
    integers: dict[str, Tensor] = {
        name: torch.tensor(value, device="cpu")
        for name, value in (("period", period), ("last", last), ("count", count))
    }
    return integers | {
        name: torch.tensor(value, dtype=torch.float64, device="cpu")
        for name, value in (("mean", mean), ("variance", variance))
    }
