"""What a site's rules mean for the way in which a recipe uses columns."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from quorate.runs.federation.common_task import is_settled
from quorate.runs.federation.exit_gate import Describe
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure.violations import list_task_columns
from quorate.sites.home.rules import Rules
from quorate.sites.home.usage import drop_personal_categories
from quorate.tasks.columns import ByName
from quorate.tasks.columns.coarse_counts import mark_as_coarse
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.shared import LEAST, SharedColumn
from quorate.tasks.data_gate import DataGate, DataRules
from quorate.tasks.data_gate.rules import fold_name, fold_names
from quorate.tasks.data_gate.uses import refuse_count, refuse_key
from quorate.tasks.people.grouping import raise_group_size

_LEAST_COUNT_NOISE = 2.0  # below which the noise does not hide a count of one


def limit_selection(allowed: DataRules, recipe: Recipe, rules: Rules) -> DataRules:
    """Return the data gate's rules with the limits on the rows and columns that a recipe selects."""
    return replace(
        allowed,
        min_people=rules.min_people,
        min_cell=max(rules.min_cell, recipe.study.min_cell),
        group_size=raise_group_size(rules.min_cell, recipe.study.min_cell),
        max_levels=rules.max_levels,
        exact_counts=rules.exact_counts if rules.limits_epsilon else None,
        needs_complete_rows=not (recipe.plan(recipe.workers).trains or recipe._evaluates_model),
    )


def list_used_columns(task: Mapping[str, Any]) -> list[str]:
    """Return the columns of a [task] whose values reach the model or select rows; paths of images do neither."""
    return [*list_task_columns({**task, "path": ""}), *_list_keys(task, "categories")]


def find_use_violations(recipe: Recipe, rules: Rules) -> Iterator[str]:
    """Yield the violations of a recipe that uses the person's key, or would learn counts without protection."""
    task = recipe.tables["task"]
    key = fold_names([rules.person])
    for name in dict.fromkeys(list_used_columns(task)):
        if fold_name(name) in key:
            yield refuse_key(name).problem
    if not recipe.task_properties.reads_table:
        return
    if rules.limits_epsilon:
        for name in filter(None, (*_list_keys(task, "rows"), task.get("owner"))):
            if fold_name(name) not in fold_names(rules.exact_counts):
                yield refuse_count(name).problem
    elif rules.min_cell > 1 and recipe.privacy.example_noise_multiplier and not is_settled(recipe):
        noise = recipe.privacy.count_noise_multiplier
        if noise < _LEAST_COUNT_NOISE:
            yield (
                f"`min_cell = {rules.min_cell}`, and `count_noise_multiplier = {noise:g}` would show smaller counts:"
                f" it needs at least {_LEAST_COUNT_NOISE:g}"
            )


def _list_keys(task: Mapping[str, Any], setting: str) -> list[str]:
    """Return the columns of a setting that is a table by column."""
    value = task.get(setting)
    return list(value) if isinstance(value, Mapping) else []


def describe_columns(
    data: DataGate, columns: ByName[Column], describe: Describe, given: Mapping[str, Sequence[str]], *, has_noise: bool
) -> list[SharedColumn]:
    """Return a description of the site's columns that names no category of few people.

    Args:
        given: The categories that the recipe lists, by column.
        has_noise: Whether noisy counts choose the names; exact ones must then not decide, too.
    """
    rows_per_person = data.count_most_rows(columns)
    if has_noise:
        return describe(rows_per_person * (max(LEAST, data.rules.group_size) - 1))
    shared = drop_personal_categories(data, columns, describe(rows_per_person), given)
    if data.rules.group_size == 1:
        return shared
    return mark_as_coarse(shared)
