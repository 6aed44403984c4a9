"""The defaults of a recipe whose program only evaluates a model."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.settings import StudySettings
from quorate.runs.recipe.builders import WEIGHTS
from quorate.runs.recipe.fitted_regression import inherit_regression
from quorate.runs.recipe.study_columns import add_columns
from quorate.tasks.common.properties import find_properties

_MOST_RISKS = 10_000


def add_defaults(whole: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the tables of a recipe in which no rows are held out, and each owner of a table is a site.

    Raises:
        RecipeError: If the recipe has no model, or a setting of [study] that an evaluation would ignore.
    """
    task = whole.get("task")
    if not isinstance(task, Mapping) or WEIGHTS not in task:
        raise RecipeError(
            "an evaluation needs the model that it scores",
            'weights = "RUN" in [task], with the folder of a finished run or a safetensors file',
        )
    _refuse_unused_study(whole.get("study"))
    tables = dict(whole)
    reads_table = find_properties(task.get("name"), folder).reads_table
    if reads_table:
        task = add_columns({"task": inherit_regression(task, folder)})["task"]
        _require_scorable(task.get("regression"))
        tables["task"] = task
    share = registry.settings(registry.find("task", task.get("name"), folder)).get("test")
    splits_rows = share is not None and (reads_table or isinstance(share.default, float))
    if splits_rows and whole["program"].get("split", "all") == "all":
        tables["task"] = {"test": 0.0, **task}
    files = task.get("file")
    if reads_table and (task.get("owner") or not isinstance(files, str) or "*" in files):
        tables.setdefault("partition", {"name": "natural"})
    record = whole.get("record", {})
    if isinstance(record, Mapping):
        tables["record"] = {"evaluate": 0, "metrics": 1, **record}
    return tables


def _require_scorable(regression: object) -> None:
    if regression is None:
        return
    if not isinstance(regression, Mapping) or regression.get("risks") not in range(_MOST_RISKS):
        raise RecipeError(f"`regression` in [task] is invalid: {regression!r:.200}", "leave it out")
    if regression.get("family") not in ("logistic", "linear", "cox"):
        raise RecipeError(
            f"an evaluation scores a logistic, linear or Cox regression, but this one is {regression.get('family')!r}",
            "validate it with `leave_one_site_out = true` in its [study], or by `quorate predict` at a site",
        )


def _refuse_unused_study(study: object) -> None:
    if not isinstance(study, Mapping):
        return
    defaults = StudySettings().model_dump(mode="json")
    for key, value in study.items():
        if key != "min_cell" and value and value != defaults.get(key):
            raise RecipeError(f"an evaluation has no use for `{key}` in [study]", "leave it out")
