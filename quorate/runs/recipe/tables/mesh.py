"""[mesh]: how workers divide a model; their shares of a layer may follow from the speeds of the machines."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.mesh import Mesh
from quorate.core.prng import Rand
from quorate.core.settings import validate_settings
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.tables.machines import mean_speeds


def mesh(recipe: Recipe, table: Mapping[str, Any]) -> Mesh:
    """Return the mesh of a recipe's workers."""
    return with_speeds(validate_settings("mesh", Mesh, table), recipe.cluster, recipe.workers, recipe.rand)


def with_speeds(mesh: Mesh, cluster: Cluster, size: int, rand: Rand) -> Mesh:
    """Return the mesh with `shares = "speed"` replaced by numbers from the machines' speeds.

    Raises:
        RecipeError: if the machines' speeds are not known.
    """
    if mesh.shares != "speed":
        return mesh
    mesh.shape(size)
    seconds = mean_speeds(cluster, size, rand)
    if not all(isfinite(each) and each > 0 for each in seconds):
        raise RecipeError(
            '[mesh] `shares` = "speed" needs the speed of each machine, but [cluster] `seconds_per_sample` is not a'
            " positive time for all of them",
            "shares = [2, 1]",
        )
    return mesh.with_speeds(seconds)
