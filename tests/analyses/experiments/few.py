"""Small recipes for experiments, whose runs take hundredths of a second."""

from __future__ import annotations

from quorate.runs.recipe.given import Source, build_recipe_source

TABLES = {
    "workers": 2,
    "program": {"name": "synchronous_sgd", "steps": 12, "batch": 8},
    "optimizer": {"name": "sgd", "lr": 0.3},
    "record": {"evaluate": 4},
}


def small(name: str = "small", **tables: object) -> Source:
    """Return a small recipe, some of its tables replaced."""
    return build_recipe_source(TABLES, tables)._replace(name=name)
