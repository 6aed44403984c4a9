"""Rejects strategies whose workers need more memory than [cluster] specifies for their machines.

The estimate is that of `quorate check`; pipelines are checked when they are cut (`quorate.runs.pipelines.memory`).
"""

from __future__ import annotations

from quorate.core import units
from quorate.core.errors import RecipeError
from quorate.runs.memory.shortage import find_smallest_machine
from quorate.runs.peak_memory.forecast import forecast_loaded
from quorate.runs.pipelines import is_pipeline
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training


def require_memory(recipe: Recipe, training: Training) -> None:
    """Raise if the recipe's estimated memory use exceeds the memory of the smallest machine.

    Args:
        training: the `Training` built from the recipe.

    Raises:
        RecipeError: if the recipe does not fit; the message names the machine with the least memory.
    """
    if is_pipeline(recipe) or (smallest := find_smallest_machine(recipe)) is None:
        return
    found, (available, rank) = forecast_loaded(recipe, recipe.workers, training), smallest
    if found is not None and (needed := found.trainer.tensors) > available:
        raise RecipeError(f"needs at least {units.size(needed)} of memory, but rank {rank} has {units.size(available)}")
