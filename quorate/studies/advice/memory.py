"""Refuses strategies whose workers need more memory than their machines have, where [cluster] says it.

Parameters, gradients and the optimizer's state are counted, so a machine needs at least this; of pipelines, activations
are counted, too (`quorate.runs.pipelines.memory`).
"""

from __future__ import annotations

from quorate.core import units
from quorate.core.errors import RecipeError
from quorate.runs.pipelines import is_pipeline
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.tables.machines import bytes_of_parameter
from quorate.training.training import Training

_WIDTH = 4  # bytes of a parameter
_WHOLE = {"states": 2, "gradients": 1, "parameters": 0}
"""What each worker holds as a whole in `sharded_sgd`, in units of the parameters."""


def require_memory(recipe: Recipe, training: Training) -> None:
    """Refuse a recipe that does not fit into the machines' memory.

    Args:
        training: of the recipe.

    Raises:
        RecipeError: naming the first machine with too little.
    """
    if is_pipeline(recipe):
        return
    needed = training.layout.numel * _bytes_of_parameter(recipe)
    for rank in range(recipe.workers):
        available = recipe.cluster.of(rank, "memory")
        if available is not None and needed > available:
            raise RecipeError(
                f"takes at least {units.size(needed)} of memory, and rank {rank} has {units.size(available)}"
            )


def _bytes_of_parameter(recipe: Recipe) -> float:
    program = recipe.tables["program"]
    each = bytes_of_parameter(recipe.program.keywords["optimizer"], 1)
    if program["name"] != "sharded_sgd":
        return each
    whole = _WIDTH * _WHOLE[program["shards"]]
    return whole + (each - whole) / recipe.workers
