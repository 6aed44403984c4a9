"""A cut at chosen units."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from quorate.core.errors import RecipeError
from quorate.programs.cuts import UnitCosts


def at(units: Sequence[UnitCosts], holders: Sequence[int], *, units_before: tuple[int, ...]) -> list[int]:
    """Cut the model at the given positions, and return the number of units in each part.

    Args:
        units_before: the number of units before each cut, e.g. [3, 6, 9] for four parts.
    """
    ends = [0, *units_before, len(units)]
    if len(ends) != len(holders) + 1 or any(b <= a for a, b in pairwise(ends)):
        example = [(part + 1) * len(units) // len(holders) for part in range(len(holders) - 1)]
        raise RecipeError(
            f"to divide {len(units)} units into {len(holders)} parts, [cut] `units_before` needs {len(holders) - 1}"
            f" ascending numbers from 1 to {len(units) - 1}, got {list(units_before)}",
            f"units_before = {example}",
        )
    return [b - a for a, b in pairwise(ends)]
