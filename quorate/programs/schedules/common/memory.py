"""The memory that a schedule takes: activations from a forward pass until its backward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from quorate.programs.schedules import Action, Kind

_ENDS = (Kind.BACKWARD, Kind.WEIGHT_GRADIENT)


def peak_activations(actions: Sequence[Action], size: Callable[[int], float] = lambda part: 1.0) -> float:
    """Return the peak total size of the activations that a rank holds in memory at once.

    Args:
        actions: the rank's actions, in order.
        size: function that returns the size of a part's activations for one micro-batch.
    """
    held = most = 0.0
    for kind, part, _ in actions:
        held += size(part) if kind == Kind.FORWARD else -size(part) if kind in _ENDS else 0.0
        most = max(most, held)
    return most
