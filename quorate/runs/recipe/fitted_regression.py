"""What an evaluation takes over from the run of `regression` that its `weights` name."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core.errors import RecipeError, RunError
from quorate.core.files import parse_toml, read_text
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.readers.tables import normalize_name

_OF_MODEL = ("target", "formula", "model", "event")
_DEFAULTS = ("time", "entry", "group", "threshold", "l2")


def read_regression(run: Path) -> tuple[dict[str, Any], dict[str, Any]] | None:
    """Return the recipe's tables and the entry `regression` of `run.json`; None if the path is no such run."""
    if not (run / "run.json").is_file():
        return None
    try:
        fit = json.loads(read_text(run / "run.json")).get("regression")
        if fit is None:
            return None
        return parse_toml(read_text(run / "recipe.toml")), fit
    except (OSError, ValueError) as error:
        raise RunError(f"the run `{run}` can't be read: {error}") from error


def inherit_regression(task: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return a [task] that describes the regression of its `weights`; unchanged if they are another model.

    Raises:
        RecipeError: If the task contradicts the regression.
    """
    run = folder / str(task["weights"])
    stored = None if task.get("regression") else read_regression(run)
    if stored is None:
        return dict(task)
    tables, fit = stored
    before = tables["task"]
    for key in _OF_MODEL:
        if task.get(key) not in (None, "") and key in before and _normalize(task[key]) != _normalize(before[key]):
            raise RecipeError(
                f"`{key}` in [task] is {task[key]!r}, but the regression `{run}` has {before[key]!r}",
                f"leave out `{key}`: an evaluation takes it from the run",
            )
    if task.get("formula") and not before.get("formula"):
        raise RecipeError(f"the regression `{run}` has no `formula`", "leave out `formula`")
    found = {key: before[key] for key in (*_OF_MODEL, *_DEFAULTS) if key in before}
    found |= _select_columns(before)
    risks = len(tables.get("study", {}).get("risk_at", ())) if fit["family"] == "cox" else 0
    found["regression"] = {"family": fit["family"], "risks": risks}
    return found | dict(task)


def _normalize(value: object) -> str:
    return "".join(str(value).casefold().split())


def _select_columns(before: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of the model's columns. A plan or a cohort's table may have had further ones."""
    *inputs, target = before["features"]
    if before.get("formula"):
        in_formula = set(map(normalize_name, parse_formula(before["formula"]).columns))
        inputs = [each for each in inputs if normalize_name(each["name"]) in in_formula]
    found: dict[str, Any] = {"features": [*inputs, target], "predictors": [each["name"] for each in inputs]}
    used = {normalize_name(each["name"]) for each in found["features"]}
    categories = {name: each for name, each in before.get("categories", {}).items() if normalize_name(name) in used}
    if categories:
        found["categories"] = categories
    return found
