"""Writes the columns that a regression's formula and [study] name into [task], where sites' rules check them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.core.errors import RecipeError
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.readers.tables import normalize_name


def add_columns(whole: Mapping[str, Any]) -> dict[str, Any]:
    """Return a regression's recipe with the `target`, `time`, `entry` and `predictors` that its formula implies.

    Columns that only divide the cohort or the curves become `predictors` without a term.

    Raises:
        RecipeError: If the formula is invalid, or contradicts these settings.
    """
    task = dict(whole["task"])
    program = dict(whole.get("program", {}))
    if "formula" in program:
        _set_once(task, "formula", program.pop("formula"))
    groups = _list_groups(whole.get("study"))
    listed = task.get("predictors")
    if not task.get("formula") and isinstance(listed, list) and "target" in task and _subtract(groups, listed):
        task["formula"] = f"`{task['target']}` ~ {' + '.join(f'`{name}`' for name in task.pop('predictors'))}"
    if not task.get("formula") or not isinstance(task["formula"], str):
        return dict(whole)

    formula = parse_formula(task["formula"])
    named = {"target": formula.outcome.expression.columns[0], "time": formula.time, "entry": formula.entry}
    for key, name in named.items():
        if name:
            _set_once(task, key, name)
    for name in groups:
        for role in ("target", "owner", "group", "time", "entry"):
            if not _subtract([name], [task.get(role, "")]):
                hint = "leave it out; the cohort is always described by outcome and by site"
                raise RecipeError(f"[study] divides the rows by `{name}`, which is the `{role}`", hint)
    predictors = formula.columns + _subtract(groups, formula.columns)
    listed = task.get("predictors")
    if isinstance(listed, list) and _subtract(listed, predictors):
        raise RecipeError(
            f"`predictors` lists `{_subtract(listed, predictors)[0]}`, which `formula` lacks", "leave out `predictors`"
        )
    return {**whole, "task": task | {"predictors": predictors}, "program": program}


def _list_groups(study: object) -> list[str]:
    if not isinstance(study, Mapping):
        return []
    return list(dict.fromkeys(str(study[key]) for key in ("describe_by", "curves_by") if study.get(key)))


def _subtract(names: list[str], others: list[str]) -> list[str]:
    known = {normalize_name(str(name)) for name in others}
    return [name for name in names if normalize_name(str(name)) not in known]


def _set_once(task: dict[str, Any], key: str, value: str) -> None:
    if task.get(key) and task[key] != value:
        raise RecipeError(f"`{key}` in [task] is `{task[key]}`, but the formula has `{value}`", f"leave out `{key}`")
    task[key] = value
