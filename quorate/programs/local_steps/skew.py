"""Tells different data from noise: the workers' steps then differ in the same way after their momentum has faded.

Each worker's model adapts to its data within a few steps, which hides most of that: a skew of 0.9 may show as 0.25.
So any clear skew is corrected.
"""

from __future__ import annotations

import torch

from quorate.core.free_memory import free_memory
from quorate.core.layout import Layout

LAG = 24
"""The steps between the two stretches of steps that are compared."""
CHANCE = 0.2
"""The share up to which sketches of equal data may seem to have a lasting difference."""
_CHANCE_OF_PAIR = 0.8  # the same for one measurement of two workers, whose steps may have only a few directions
_LEAST_DIFFERENCE = 0.2  # of the steps' squared length; smaller differences last also with equal data, and do no harm
_MOST_REMEMBERED = 0.5  # with more, the optimizer's own memory hides that of the data
_SHARED_COPIES = 8  # of the parameters, at the peak of an exchange of shared gradients; tests/gpu measures them
NO_ROOM = (
    f"a worker has too little free memory for shared gradients, which would suit different data and need"
    f" {_SHARED_COPIES} more float32 copies of the trained weights, so the run goes on without them"
)


def has_room_for_sharing(layout: Layout, device: torch.device) -> bool:
    """Return whether shared gradients fit beside the memory that PyTorch has reserved for the script's steps."""
    free = free_memory(device)
    return free is None or free >= _SHARED_COPIES * layout.numel * max(4, layout.dtype.itemsize)


def describe_skew(skew: float) -> str:
    """Return what a script should know once its workers' data are found to differ."""
    return (
        f"the workers' data differ ({skew:.0%} of their drift is systematic), and local steps on such data may leave"
        " the model far worse than one that is trained on the pooled data. If each worker has its own, give"
        " `samples=len(dataset)` to `quorate.distributed`, which protects the model from the first step"
    )


def describe_lasting_skew(skew: float) -> tuple[str, str]:
    """Return the problem and the remedy of workers with different data that can't share their gradients."""
    return (
        f"the workers' data differ ({skew:.0%} of their drift is systematic), and they can't share their gradients."
        " Local steps on such data may leave the model far worse than one that is trained on the pooled data",
        'give all workers the same data, or use the program "synchronous_sgd" in a process group',
    )


def can_find_skew(momentum: float) -> bool:
    """Return whether an optimizer's momentum fades soon enough."""
    return momentum**LAG < _MOST_REMEMBERED


def find_skew(correlation: float, difference: float, momentum: float, lag: float) -> float:
    """Return the share of the workers' differences that their data cause, as one measurement suggests.

    Args:
        correlation: That of their differences from the mean step, with those of `lag` steps before.
        difference: The share of their steps' squared length that these differences have.
    """
    remembered: float = momentum**lag
    if difference < _LEAST_DIFFERENCE or remembered > _MOST_REMEMBERED:
        return 0.0
    return min(1.0, (correlation - remembered) / (1 - remembered))


def is_clear(skew: float, workers: int, measurements: float) -> bool:
    """Return whether the mean of independent results of `find_skew` is beyond chance."""
    return skew > CHANCE and skew**2 * (workers - 1) * measurements > _CHANCE_OF_PAIR**2
