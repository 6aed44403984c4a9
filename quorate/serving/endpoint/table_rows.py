"""Rows of a table in a request: values by column name, which are read and encoded as `quorate predict` does it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import polars as pl

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.columns._notes import FileNote
from quorate.tasks.data.new_rows import NewRows

EXAMPLE = '{"rows": [{"age": 61, "ward": "east"}, ...]}, with null for a missing value'
_KEY = "row of the request"  # a first column of numbers, so that no row looks blank or like a total


def encode_rows(rows: Any, read_rows: Callable[[Path], NewRows]) -> NewRows:
    """Encode the `rows` of a request as model inputs.

    Args:
        read_rows: The task's function that reads a file of new rows.

    Raises:
        DataError: If they are not a list of objects with the same keys, lack a column, or have an invalid value.
    """
    if not (isinstance(rows, list) and rows and all(isinstance(each, dict) for each in rows)):
        raise DataError("`rows` must be a list of at least one object", EXAMPLE)
    limits.require_columns(Path("rows"), len(rows[0]))
    for number, row in enumerate(rows, 1):
        differ = row.keys() ^ rows[0].keys()
        if differ:
            raise DataError(f"only one of the rows 1 and {number} has `{min(differ)[:100]}`", EXAMPLE)
    with TemporaryDirectory(prefix="quorate-") as folder:
        path = Path(folder) / "rows.parquet"
        try:
            columns = {name: _build_column(name, [row[name] for row in rows]) for name in rows[0]}
            pl.DataFrame({_KEY: range(len(rows)), **columns}).write_parquet(path)
        except (OverflowError, TypeError, ValueError, pl.exceptions.PolarsError) as error:
            raise DataError(f"`rows` can't be read: {str(error)[:200]}", EXAMPLE) from error
        try:
            found = read_rows(path)
        except DataError as error:
            raise DataError(error.problem.replace(str(path), "rows"), error.hint) from error
    # Notes on the temporary file mean nothing to a client, and may name the server's files.
    return found._replace(notes=[note for note in found.notes if not isinstance(note, FileNote)])


def _build_column(name: str, values: list[Any]) -> pl.Series:
    """Build a polars column from JSON values, inferring its type; raise if the values have mixed types."""
    types = set(map(type, values)) - {type(None)}
    for allowed, dtype in (({str}, pl.String), ({bool}, pl.Boolean), ({int}, pl.Int64), ({int, float}, pl.Float64)):
        if types <= allowed:
            return pl.Series(values, dtype=dtype)
    raise DataError(f"`{name[:100]}` must be a text in all rows, or a number in all rows", EXAMPLE)
