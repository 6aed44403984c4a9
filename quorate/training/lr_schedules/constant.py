"""A constant learning rate: the optimizer's own in every step."""

from __future__ import annotations


def constant(step: int, size: int) -> float:
    """Return the learning-rate factor 1 at every step."""
    return 1.0
