"""Plans pipelines before they run: forecasts the step time on the described machines, and resolves open settings."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from quorate.runs.recipe.recipe import Recipe


def is_pipeline(recipe: Recipe) -> bool:
    """Return whether a recipe's program divides a model among the stages of a pipeline."""
    return recipe.plan(recipe.workers).pipelined


def override_tables(recipe: Recipe, **tables: Mapping[str, Any]) -> Recipe:
    """Return the recipe with settings of some tables overridden; a table with a `name` replaces the old table."""
    made = {
        kind: dict(table) if "name" in table else {**recipe.tables[kind], **table} for kind, table in tables.items()
    }
    return replace(recipe, tables={**recipe.tables, **made})
