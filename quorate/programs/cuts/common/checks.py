"""Validation of the result of a cut, since users may write their own cuts."""

from __future__ import annotations

from collections.abc import Sequence
from operator import index

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.registry import short
from quorate.exchange.aggregators import aggregator_name
from quorate.programs.cuts import Cut, UnitCosts


def run_and_validate_cut(cut: Cut, units: Sequence[UnitCosts], holders: Sequence[int]) -> list[int]:
    """Call a cut, validate its result, and return the number of units in each part.

    Raises:
        RecipeError: if the cut fails, or its numbers don't divide all units among all parts.
    """
    try:
        counts = [index(count) for count in cut(units, holders)]
    except QuorateError:
        raise
    except Exception as error:
        raise RecipeError(f"cut `{aggregator_name(cut)}` failed: {short(error)}") from error
    if len(counts) != len(holders) or min(counts) < 1 or sum(counts) != len(units):
        raise RecipeError(
            f"cut `{aggregator_name(cut)}` divides {len(units)} units into {len(holders)} parts as {counts}",
            f"return {len(holders)} numbers of at least 1, whose sum is {len(units)}",
        )
    return counts
