"""Reads the columns of a table: a data frame of pandas or polars, a dictionary of columns, or an array (n, d)."""

from __future__ import annotations

from collections.abc import Mapping
from math import nan
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from quorate.core.errors import DataError, suggestion
from quorate.core.unicode_forms import normalize_text
from quorate.loops.columns.spellings import match_spellings

LARGEST = 1e30


def list_names(table: Any) -> list[Any]:
    """Return the keys of a table's columns; those of an array are their numbers."""
    if isinstance(table, Mapping):
        return list(table)
    if hasattr(table, "columns"):
        return list(table.columns)
    if len(getattr(table, "shape", ())) == 2:
        return list(range(table.shape[1]))
    raise DataError(
        f"a `{type(table).__name__}` is no table",
        "pass a data frame, a dictionary of columns, or an array (rows, columns)",
    )


def _is_missing(value: Any) -> bool:
    if isinstance(value, str):
        return not value.strip()
    try:
        return value is None or bool(value != value)
    except TypeError:  # pandas's NA has no truth value
        return True


def name_category(value: Any) -> str | None:
    """Return a value as text; None if it is missing. One NaN makes a party's 1 a 1.0, so both have the same name."""
    if isinstance(value, str):
        return value.strip() or None
    if hasattr(value, "item"):
        value = value.item()
    if _is_missing(value):
        return None
    if isinstance(value, Real) and float(value).is_integer():
        return str(int(value))  # type: ignore[call-overload]
    return str(value)


class Table:
    """A party's table."""

    def __init__(self, table: Any) -> None:
        self._table = table
        self._keys = {str(each): each for each in list_names(table)}
        self._is_array = not isinstance(table, Mapping) and not hasattr(table, "columns")
        self.rows: int | None = None
        """Known once a column has been read."""

    def _get(self, name: str) -> Any:
        heading = name if name in self._keys else match_spellings([name], self._keys, has_codes=True)[0]
        if heading not in self._keys:
            raise DataError(f"the table has no column `{name}`", suggestion(name, list(self._keys)))
        key = self._keys[heading]
        column = self._table[:, key] if self._is_array else self._table[key]
        if self.rows not in (None, len(column)):
            raise DataError(f"`{name}` has {len(column):,} rows, but the other columns have {self.rows:,}")
        self.rows = len(column)
        if hasattr(column, "to_list"):
            return column.to_list()
        return column.tolist() if hasattr(column, "tolist") else list(column)

    def read_numbers(self, name: str) -> NDArray[np.float64]:
        """Return a column (n,) with NaN for missing values, or raise a `DataError`."""
        values = self._get(name)
        try:
            numbers = np.array(values, dtype=np.float64)
        except (TypeError, ValueError):
            numbers = np.array([_read_number(name, row, each) for row, each in enumerate(values)])
        for row in np.flatnonzero(np.abs(numbers) > LARGEST)[:1]:
            raise DataError(f"`{name}` has {numbers[row]:g} in row {row}", "replace it by NaN if it is missing")
        return numbers

    def read_categories(self, name: str) -> list[str | None]:
        """Return a column's values as texts, with None for missing ones."""
        return list(map(name_category, self._get(name)))


def _read_number(column: str, row: int, value: Any) -> float:
    if _is_missing(value):
        return nan
    try:
        return float(normalize_text(value) if isinstance(value, str) else value)
    except (TypeError, ValueError):
        problem = f"`{column}` is numeric, but has {value!r:.40} in row {row}"
        if not isinstance(value, str):
            raise DataError(problem, "convert the column to numbers, such as days since a fixed date") from None
        raise DataError(
            problem,
            f"if that means missing, read the file with `na_values={value!r:.40}`; for a decimal comma, with"
            ' `decimal=","`; or make the column categorical',
        ) from None
