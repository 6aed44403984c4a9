"""Learning-rate schedules: a factor of the optimizer's learning rate for each step.

A schedule is a function in a file of its name, `(step, size, *, ...) -> factor`, where step counts from 0 and size is
the number of workers. Several in a recipe, one [[learning_rate]] each, are multiplied: a warm-up, then a decay.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

LearningRate = Callable[[int, int], float]


@dataclass(frozen=True)
class Product:
    """The product of several schedules."""

    factors: tuple[LearningRate, ...]

    def __call__(self, step: int, size: int) -> float:
        """Return the product of all schedules' learning-rate factors at a step."""
        return math.prod(factor(step, size) for factor in self.factors)
