"""Cosine decay: the learning rate falls along half a cosine to a floor.

Source: Loshchilov and Hutter, "SGDR: stochastic gradient descent with warm restarts", ICLR 2017, equation 5, without
restarts.
"""

from __future__ import annotations

import math

from quorate.core.errors import RecipeError


def cosine(step: int, size: int, *, steps: int, start: int = 0, floor: float = 0.0) -> float:
    """Return the learning-rate factor of a step: 1 up to `start`, then a cosine decay, and `floor` from `steps` on.

    Args:
        step: the current step, from 0.
        size: the number of workers; unused.
        steps: the step at which the decay ends, e.g. the length of the run.
        start: the step at which the decay begins, e.g. the end of a warm-up.
        floor: the factor at the end, in [0, 1].

    Raises:
        RecipeError: if the decay ends before it begins, or the floor is not in [0, 1].
    """
    if not 0 <= start < steps:
        raise RecipeError(f"a cosine decays from `start` to `steps`; got {start} and {steps}", "start = 0\nsteps = 300")
    if not 0 <= floor <= 1:
        raise RecipeError(f"`floor` is a factor in [0, 1]; got {floor}", "floor = 0.0")
    share = min(max((step - start) / (steps - start), 0.0), 1.0)
    return floor + (1 - floor) * (1 + math.cos(math.pi * share)) / 2


EXAMPLES = ({"steps": 10}, {"steps": 20, "start": 5, "floor": 0.1})
