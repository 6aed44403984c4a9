"""The row filters of the setting `rows`. They are plain data; no code in them is evaluated."""

from __future__ import annotations

import json
import math
import operator
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date
from typing import Any

import polars as pl

from quorate.core.errors import DataError, RecipeError, suggestion
from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import HOLDS, as_text, format_value, lookup_indices
from quorate.tasks.columns.kinds import Column
from quorate.tasks.readers.lines import excerpt

_BOUNDS = {"min": operator.ge, "max": operator.le, "above": operator.gt, "below": operator.lt}
_TESTS = (*_BOUNDS, "in", "not", "missing")
_EXAMPLE = 'rows = {age = {min = 40}, ward = ["east", "west"]}'


@dataclass(frozen=True)
class Condition:
    """One test of a column's values. A missing value passes only `missing = true`.

    Args:
        column: The column's name.
        test: "min", "max", "above", "below", "in", "not" or "missing".
        values: The listed values, the bound, or whether the value is to be missing.
    """

    column: str
    test: str
    values: tuple[str | float | bool, ...]


def parse_conditions(rows: Mapping[str, Any]) -> tuple[Condition, ...]:
    """Return the conditions of a recipe's `rows`.

    Raises:
        RecipeError: If a test is unknown, or has a value of the wrong type.
    """
    found = list[Condition]()
    for column, given in rows.items():
        tests = given if isinstance(given, Mapping) else {"in": given}
        if not tests:
            raise RecipeError(f"`rows` has no condition for `{column}`", _EXAMPLE)
        for test, value in tests.items():
            if test not in _TESTS:
                raise RecipeError(f"`rows` has the unknown condition `{test}` for `{column}`", suggestion(test, _TESTS))
            values = tuple(value) if test in ("in", "not") and isinstance(value, list | tuple) else (value,)
            if not values or not all(_is_valid(test, each) for each in values):
                wanted = "a number or a date" if test in _BOUNDS else "one or more texts or numbers"
                wanted = "true or false" if test == "missing" else wanted
                raise RecipeError(f"`rows` needs {wanted} for `{column}`; got {value!r}", _EXAMPLE)
            found.append(Condition(column, test, values))
    return tuple(found)


def _is_valid(test: str, value: Any) -> bool:
    """Return whether a value has a valid type for this kind of condition."""
    if isinstance(value, bool):
        return test not in _BOUNDS
    if isinstance(value, str):
        return test in ("in", "not") or (test in _BOUNDS and _parse_date(value) is not None)
    return test != "missing" and isinstance(value, int | float) and abs(value) < 1e300 and math.isfinite(value)


def _parse_date(text: str) -> float | None:
    """Return the days since 1970 of a date such as 2020-12-31; None for any other text."""
    try:
        return float((date.fromisoformat(text) - date(1970, 1, 1)).days) if "-" in text else None
    except ValueError:
        return None


def apply_conditions(columns: ByName[Column], conditions: tuple[Condition, ...]) -> tuple[pl.Series, list[str]]:
    """Return a mask (n,) of the rows that meet all conditions, and notes on listed categories that no row has.

    Raises:
        DataError: If a column is missing, or holds something else than its condition asks for.
    """
    mask = pl.repeat(True, len(next(iter(columns.values())).values), eager=True)
    notes = list[str]()
    for condition in conditions:
        mask &= _evaluate_condition(columns[condition.column], condition, notes).fill_null(False)
    return mask, notes


def _evaluate_condition(column: Column, condition: Condition, notes: list[str]) -> pl.Series:
    """Return a mask (n,) of the rows that meet a condition; null where the value is missing."""
    if condition.test == "missing":
        return column.values.is_null() == condition.values[0]
    names = [format_value(each) for each in condition.values]
    if column.kind == "category" or column.is_empty:
        column = column.with_categories(names)
    if column.values.null_count() == len(column.values):
        return column.values.is_not_null()
    if column.kind == "category" and condition.test not in _BOUNDS:
        places = _match_categories(column, names)
        present = set(places.drop_nulls().unique())
        if lacking := [name for name in names if names.index(name) not in present]:
            notes.append(f"`rows`: no row has {', '.join(map(excerpt, lacking))} as `{column.name}`")
        return places >= 0 if condition.test == "in" else places < 0
    numbers = [_read_number(column, each) for each in condition.values]
    if condition.test in _BOUNDS:
        compared: pl.Series = _BOUNDS[condition.test](column.values, numbers[0])
        return compared
    return column.values.is_in(numbers) if condition.test == "in" else ~column.values.is_in(numbers)


def _match_categories(column: Column, names: list[str]) -> pl.Series:
    """Return the index (n,) of each row's category in `names`; -1 for other categories."""
    places, text = {name: names.index(name) for name in names}, as_text(column)
    if column.exact and set(names) <= set(text.unique()):  # `a` and `A` are two categories
        return text.replace_strict(places, default=-1, return_dtype=pl.Int64).set(text.is_null(), None)
    return lookup_indices(text, places, -1)


def _read_number(column: Column, value: str | float | bool) -> float:
    """Convert a condition's value to a float comparable with a number or date column; raise if the types differ."""
    if column.kind == "date" and isinstance(value, str) and (days := _parse_date(value)) is not None:
        return days
    if column.kind == "number" and not isinstance(value, str):
        return float(value)
    hints = {
        "number": "write numbers, without quotation marks",
        "date": 'write dates such as "2020-12-31"',
        "category": 'list the categories, as in ["east", "west"]',
    }
    raise DataError(
        f"`rows` compares `{column.name}` with {json.dumps(value)}, but the column holds {HOLDS[column.kind]}",
        hints.get(column.kind, "choose rows by columns of numbers, dates or categories"),
    )
