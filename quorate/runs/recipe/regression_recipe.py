"""Special handling of recipes of the program `regression`: other defaults, and settings that would have no effect."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pydantic import BaseModel
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.runs.recipe.schema import fill_defaults
from quorate.tasks import Data
from quorate.tasks.common.properties import find_properties
from quorate.tasks.partitions import Partition

_OF_REGRESSION = {
    "task": ("formula", "entry", "plan", "subgroup", "regression"),
    "study": ("describe_by", "medians", "unadjusted", "risk_at", "accept"),
}
_OF_FITTED_MODEL = ("formula", "entry", "regression")
_TASK_DEFAULTS = {"test": 0.0, "model": "linear", "l2": 0.0}
_TASK_WITHOUT_EFFECT = {
    "model": "leave it out: `family` in [program] chooses the model",
    "l2": "ridge = 1.0 in [program] instead",
    "hidden": "leave it out",
    "class_weights": "leave it out; `threshold` in [task] sets the probability above which the event is predicted",
    "preprocessing": "leave it out",
    "weights": "leave it out",
    "regression": "leave it out",
    "skip": "leave it out",
    "validation": "folds = 5 in [study] instead",
    "validation_share": "folds = 5 in [study] instead",
}


def add_defaults(whole: Mapping[str, Any], folder: Path | None = None) -> dict[str, Any]:
    """Return a recipe's tables with the defaults of a regression: all rows are fitted, and each owner is a site.

    Args:
        folder: The folder in which a user's task is looked up; None: it is not imported.

    Raises:
        RecipeError: If the task is no table.
    """
    from quorate.runs.recipe.study_columns import add_columns

    task = whole.get("task")
    if not isinstance(task, Mapping) or not find_properties(task.get("name"), folder).reads_table:
        raise RecipeError(
            "program `regression` needs the columns of the task `table`",
            '[task]\nname = "table"\nfile = "patients.csv"\ntarget = "outcome"',
        )
    record = whole.get("record", {})
    record = {"evaluate": 0, "metrics": 1, **record} if isinstance(record, Mapping) else record
    whole = {"partition": {"name": "natural"}, **whole, "task": {**_TASK_DEFAULTS, **task}, "record": record}
    if "plan" in whole or "plan" in task:
        return dict(whole)  # the plan names the columns
    if "subgroup" in task:
        raise RecipeError(
            "`subgroup` in [task] needs a [plan] with `subgroups`", "add one, or select people with `rows`"
        )
    return add_columns(whole)


def refuse_without_effect(tables: Mapping[str, Any], settings: Mapping[str, BaseModel], folder: Path) -> None:
    """Reject keys of [task] that a regression would ignore. Defaults pass, since a run folder's recipe has them.

    Args:
        tables: The recipe's component tables, with their defaults.
        settings: Not read; other tables are checked as for any program.

    Raises:
        RecipeError: With the table or key.
    """
    usual = fill_defaults("task", {"name": tables["task"]["name"]}, folder) | _TASK_DEFAULTS | {"preprocessing": "auto"}
    for key, hint in _TASK_WITHOUT_EFFECT.items():
        if tables["task"].get(key, usual.get(key)) != usual.get(key):
            raise RecipeError(f"program `regression` has no use for `{key}` in [task]", hint)


def _refuse_in_other_programs(whole: Mapping[str, Any], folder: Path, is_evaluation: bool) -> None:
    """Raise `RecipeError` if the recipe of another program has a setting that only a regression reads."""
    if "plan" in whole:
        raise RecipeError(
            "an analysis plan is for regressions", 'name = "regression" in [program], or leave out [plan]'
        )
    for name, keys in _OF_REGRESSION.items():
        table = whole.get(name)
        if not isinstance(table, Mapping):
            continue
        for key in filter(table.get, keys):
            if is_evaluation and key in _OF_FITTED_MODEL:
                continue
            if name != "task" or find_properties(table.get("name"), folder).reads_table:
                hint = 'name = "regression" in [program], or leave it out'
                raise RecipeError(f"`{key}` in [{name}] is a setting of regressions", hint)


def divide_into_sites(natural: Partition, owner: str, data: Data, size: int, rand: Rand) -> list[Tensor]:
    """Apply the natural partition, after checking that it gives each site exactly one data owner.

    Args:
        owner: The task's owner column; "" if each file is one owner.

    Raises:
        RecipeError: If the numbers of sites and owners differ, or a row has no owner.
    """
    if owner and data.key is not None and (unowned := int((data.key == 0).sum())):
        from quorate.tasks.data_gate.column_settings import toml_key  # imports polars

        raise RecipeError(
            f"`{owner}` is missing in {unowned:,} rows, which belong to no site",
            f"to leave them out, write rows = {{{toml_key(owner)} = {{missing = false}}}} in [task]",
        )
    owners = 1 if data.key is None else len(data.key.unique())
    if owners != size and len(data):
        more = (
            "; to simulate several, name a file for each in `file`, or a column of sites in `owner`. Sites of a real"
            " federation need no change"
        )
        raise RecipeError(
            f"the recipe has {size} workers, but the rows here belong to {owners} site{'s' * (owners > 1)}: each file,"
            " or each value of the task's `owner`, is one site",
            f"workers = {owners} at the top of the recipe{more * (owners < size)}",
        )
    return natural(data, size, rand)
