"""Checks of a table at a site with rules, whose outcome does not depend on whether a filter keeps one person.

Columns are judged on the whole table. Only the conditions on a column itself apply to it, so that a recipe can still
leave out a class or negative times. Of the selected rows, only the number of people is judged.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

import numpy as np
import polars as pl
import torch

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName
from quorate.tasks.columns.conditions import Condition, apply_conditions
from quorate.tasks.columns.encoding import Feature, original_values, targets
from quorate.tasks.columns.kinds import Column
from quorate.tasks.data_gate import DataGate, DataRefused, get_gate
from quorate.tasks.data_gate.uses import RowsRefused, is_key, require_no_key
from quorate.tasks.records import Integers


def get_site_gate() -> DataGate | None:
    """Return the data gate if its rules limit the selection of rows."""
    gate = get_gate()
    if gate is None or not gate.rules.min_people:
        return None
    return gate


def has_many_levels(gate: DataGate, column: Column) -> bool:
    """Return whether a column of the whole table has too many distinct values for its people to be categories."""
    if gate.rules.min_cell == 1 or gate.rules.max_levels >= 1:
        return False
    people = gate.count_people_in_rows({column.name: column})
    return column.values.drop_nulls().n_unique() > gate.rules.max_levels * max(people, gate.rules.min_people)


def require_few_levels(gate: DataGate, column: Column) -> None:
    """Raise `DataRefused` if a column of the whole table can't be used as categories."""
    if has_many_levels(gate, column):
        raise DataRefused(
            f"`max_levels = {gate.rules.max_levels:g}`, and `{column.name}` has more distinct values per person, so"
            " that as categories they would identify people"
        )


def withhold_keys(gate: DataGate, columns: ByName[Column], named: Iterable[str], notes: list[str]) -> ByName[Column]:
    """Return the table without the person's key, and with other identifying categories marked as keys.

    Args:
        named: The columns whose values the recipe uses.
        notes: The list to which notes are appended.

    Raises:
        DataRefused: If a named column is one of these.
    """
    for name in named:
        require_no_key(gate, name)
        if columns[name].kind not in ("number", "date"):
            require_few_levels(gate, columns[name])
    found = ByName({name: each for name, each in columns.items() if not is_key(gate, name)})
    for name, column in found.items():
        if column.kind == "category" and has_many_levels(gate, column):
            found[name] = replace(column, kind="key")
            notes.append(f"left out column `{name}`: it has more distinct values than the rule `max_levels` allows")
    return found


def apply_own_conditions(column: Column, conditions: Sequence[Condition]) -> Column:
    """Return the rows of a column that meet the conditions on this column."""
    return column.take(_test_own_conditions(column, conditions).arg_true())


def blank_excluded(column: Column, conditions: Sequence[Condition]) -> Column:
    """Return a numeric column in which the values that fail the conditions on this column are missing."""
    if column.kind != "number":
        return column
    return replace(column, values=column.values.set(~_test_own_conditions(column, conditions), None))


def _test_own_conditions(column: Column, conditions: Sequence[Condition]) -> pl.Series:
    alone = ByName({column.name: column})
    return apply_conditions(alone, tuple(each for each in conditions if alone.has(each.column)))[0]


def require_features(gate: DataGate, table: ByName[Column], features: Sequence[Feature]) -> None:
    """Raise if the rules forbid one of a recipe's features, or it does not fit the whole table."""
    for feature in features:
        require_no_key(gate, feature.name)
        if feature.merged:
            raise DataRefused(f"`features` merges categories of `{feature.name}`, which no rule can allow")
        if feature.kind == "category":
            require_few_levels(gate, table[feature.name])
        else:
            original_values(table[feature.name], feature)


def require_target(table: ByName[Column], target: Feature, conditions: Sequence[Condition]) -> None:
    """Raise if a row of the whole table has a target that can't be encoded."""
    column = apply_own_conditions(table[target.name], conditions)
    try:
        targets(ByName({column.name: column}), target)
    except DataError as error:
        if not conditions:
            raise
        raise DataError(
            f"{error.problem}; rows count even if conditions on other columns leave them out",
            f"add a condition on `{column.name}` to `rows`, or {error.hint}",
        ) from error


def require_people(gate: DataGate, columns: Sequence[Column], least: int, rows: Integers | None = None) -> None:
    """Raise `RowsRefused` unless at least `least` people have a row with a value in all of the columns.

    Args:
        rows: The positions of the rows that count; None: all.
    """
    is_complete = np.all([each.values.is_not_null().to_numpy() for each in columns], axis=0)
    positions = np.flatnonzero(is_complete)
    if rows is not None:
        positions = np.intersect1d(positions, rows)
    first = columns[0]
    if first.origins is not None:
        first = replace(first, origins=first.origins[torch.from_numpy(positions)])
    people = gate.count_people_in_rows({first.name: first})
    if people < least:
        names = ", ".join(dict.fromkeys(f"`{each.name}`" for each in columns))
        raise RowsRefused(
            "`min_people` does not allow the selected rows",
            f"the selected rows with values of {names} belong to {people} people, and the rules need {least}"
            " (`min_people`; for `test_file`, `min_cell`)",
        )


def require_groups(gate: DataGate, table: ByName[Column], selected: ByName[Column], group: str) -> None:
    """Raise unless a `group` other than the site's `person` has so many values that one more decides no split."""
    if not group or is_key(gate, group):
        return
    if table[group].values.drop_nulls().n_unique() < 2 * gate.rules.min_cell:
        raise DataRefused(f"`min_cell = {gate.rules.min_cell}`, and `group` needs twice as many values of `{group}`")
    if selected[group].values.drop_nulls().n_unique() < gate.rules.group_size:
        raise RowsRefused(
            "`min_cell` does not allow the selected rows", f"they have fewer values of `{group}` than `min_cell`"
        )
