"""`quorate.iteration_weight`, by which a script learns of the iterations that a latecomer skips."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass


@dataclass
class Weight:
    """The weight of a loop's present iteration.

    Args:
        pending: The skipped steps that will count for the next one, also in another pass.
    """

    value: int = 1
    pending: int = 0


CURRENT: ContextVar[Weight | None] = ContextVar("weight", default=None)


def iteration_weight() -> int:
    """Return the number of one machine's iterations that the present one of `quorate.split_work` stands for.

    That is 1, since the loop runs all its iterations, except in a worker that joins a federation late. Such a worker
    skips to the run's place, and the next iteration also stands for the skipped ones. So a counter that adds this
    weight is right on that worker, too.

    Example:
        >>> quorate.iteration_weight()
        1
    """
    weight = CURRENT.get()
    return 1 if weight is None else weight.value
