"""Short runs of split learning that record what each party sees."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from quorate.analyses.privacy_audit.run_views import load, record_views
from quorate.runs.run import load_recipe

TASKS = "tests/analyses/privacy_audit/other_tasks.py"


def recipe_of(task, **program):
    """Return the ready recipe with another task and program."""
    recipe = load_recipe(Path("split_learning"), None, 4)
    table = {**recipe.tables["program"], "steps": 6, **program}
    return replace(recipe, tables={**recipe.tables, "program": table, "task": {"name": task}}, folder=Path.cwd())


def played(task="digits", **program):
    recipe = recipe_of(task, **program)
    training = load(recipe, None)
    return training, record_views(recipe, training, lambda done, of: None)
