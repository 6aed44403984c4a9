"""[cut]: where a pipeline's model is cut, which may depend on the machines of [cluster]."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.core import registry
from quorate.runs.recipe.recipe import Recipe


def cut(recipe: Recipe, table: Mapping[str, Any]) -> Any:
    """Build the [cut] component, and pass it the pipeline's machines if it takes them."""
    depends = "machines" in registry.settings(registry.find("cut", table.get("name"), recipe.folder))
    return registry.build("cut", table, {"machines": recipe.machines} if depends else {}, recipe.folder)
