"""Collects the `TableFacts` of a selection."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from quorate.tasks.columns.conditions import Condition, apply_conditions
from quorate.tasks.columns.encoding import Feature, format_value, original_values
from quorate.tasks.common.table_facts import TableFacts
from quorate.tasks.data_gate import get_gate
from quorate.tasks.tabular.people import _read_groups
from quorate.tasks.tabular.selection import Roles, Selection

_MOST_LISTED = 50
_WORDS = {"min": "at least", "max": "at most", "above": "above", "below": "below", "in": "is", "not": "is not"}


def describe_criteria(conditions: Sequence[Condition]) -> tuple[tuple[str, str], ...]:
    """Return each column that has conditions, and their description, such as "at least 18"."""
    texts = dict[str, list[str]]()
    for each in conditions:
        if each.test == "missing":
            text = "is missing" if each.values[0] else "is not missing"
        else:
            text = f"{_WORDS[each.test]} {' or '.join(map(format_value, each.values))}"
        texts.setdefault(each.column, []).append(text)
    return tuple((column, " and ".join(each)) for column, each in texts.items())


def split_lists(conditions: Sequence[Condition]) -> list[Condition]:
    """Return a condition for each of the first values that are listed."""
    lists = [each for each in conditions if each.test in ("in", "not")]
    return [replace(each, values=(value,)) for each in lists for value in each.values][:_MOST_LISTED]


def collect_facts(rows: Selection, roles: Roles, target: Feature) -> TableFacts:
    """Return the facts about the table from which the rows were selected."""
    whole = rows._before_filter or rows
    names = [column for column, _ in describe_criteria(roles.conditions)]
    removed_by = np.full(len(whole), -1)
    criteria = np.empty((len(whole), len(names)))
    for index, name in enumerate(names):
        column = whole.columns[name]
        own = tuple(each for each in roles.conditions if each.column == name)
        passes = apply_conditions(whole.columns, own)[0].to_numpy()
        removed_by[~passes & (removed_by < 0)] = index
        if column.kind in ("number", "date"):
            criteria[:, index] = column.values.to_numpy()
        else:
            criteria[:, index] = np.where(column.values.is_null().to_numpy(), np.nan, passes)

    listed = split_lists(roles.conditions)
    has_listed = np.ones((len(whole), len(listed)), dtype=bool)
    for index, each in enumerate(listed):
        if each.test == "in" or whole.columns[each.column].kind == "category":
            has_listed[:, index] = apply_conditions(whole.columns, (replace(each, test="in"),))[0].to_numpy()

    is_selected = removed_by < 0
    outcome = np.full(len(whole), np.nan)
    outcome[is_selected] = original_values(rows.columns[target.name], target)
    origins = whole.columns[target.name].origins
    origin = np.arange(len(whole)) if origins is None else origins.amax(dim=1).numpy()
    gate = get_gate()
    person = _read_groups(whole, roles)
    if person is None or (gate is not None and gate.rules.person):
        person = origin
    lacks_group = np.zeros(len(whole), dtype=bool)
    if roles.group and rows.columns.has(roles.group):
        lacks_group[is_selected] = rows.columns[roles.group].values.is_null().to_numpy()
    elif roles.group:
        lacks_group = is_selected & (person < 0)
    return TableFacts(whole.owner, origin, person, removed_by, criteria, has_listed, outcome, lacks_group, rows._units)
