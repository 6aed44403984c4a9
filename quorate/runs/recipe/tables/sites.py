"""[sites]: which workers have fast links between them; by default, as [cluster] describes it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.core.errors import RecipeError
from quorate.core.settings import validate_settings
from quorate.core.sites import Sites
from quorate.runs.recipe.recipe import Recipe


def sites(recipe: Recipe, table: Mapping[str, Any]) -> Sites:
    """Return the groups of workers that share fast links, from [sites] or else from [cluster].

    Raises:
        RecipeError: if neither table names them.
    """
    found: Sites = validate_settings("sites", Sites, table)
    if not found.ranks:
        found = Sites(ranks=tuple(site.ranks for site in recipe.cluster.site or ()))
    if not found.ranks:
        raise RecipeError(
            f"`{recipe.tables['program']['name']}` needs to know which machines are at one site",
            "[sites]\nranks = [[0, 1, 2], [3, 4, 5]]",
        )
    return found
