"""Rows and images in memory. They pass through a temporary file, so that they are read exactly as files are."""

from __future__ import annotations

import datetime
import math
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import polars as pl

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.columns.notes import FileNote
from quorate.tasks.data.new_rows import NewRows

EXAMPLE = '{"rows": [{"age": 61, "ward": "east"}, ...]}, with null for a missing value'
_IMAGE_MARKS = (b"\x89PNG", b"\xff\xd8\xff", b"GIF8", b"BM", b"RIFF", b"II*\0", b"MM\0*")
_KEY = "row of the request"  # so that rows without any column keep their number


def list_rows(given: Any, text_column: str | None) -> Any:
    """Convert a data frame, or a list of texts for a model of texts, to a list of rows."""
    if hasattr(given, "to_dicts"):
        return given.with_columns(pl.col(pl.Float32).cast(pl.String).cast(pl.Float64)).to_dicts()
    if hasattr(given, "notna") and hasattr(given, "columns"):
        narrow = list(given.select_dtypes("float32"))  # by their shortest digits, so that -99.9 stays a known code
        given = given.astype(dict.fromkeys(narrow, "string")).astype(dict.fromkeys(narrow, "Float64"))
        return given.rename(columns=str).astype(object).where(given.notna().to_numpy(), None).to_dict("records")
    if text_column is not None and isinstance(given, list) and all(isinstance(each, str) for each in given):
        return [{text_column: each} for each in given]
    return given


def is_image(content: bytes) -> bool:
    """Return whether bytes begin as a PNG, JPEG, GIF, BMP, WebP or TIFF file does."""
    return content.startswith(_IMAGE_MARKS) and content[4:9] != b"\0\0\0\0{"  # as safetensors has it


def encode_image(content: bytes, read_rows: Callable[[Path], NewRows]) -> NewRows:
    """Encode the bytes of an image file as a model's input."""
    with TemporaryDirectory(prefix="quorate-") as folder:
        path = Path(folder) / "image.png"  # its content decides the format
        path.write_bytes(content)
        return _read_temporary_file(path, read_rows)._replace(key="", keys=())


def encode_rows(rows: Any, read_rows: Callable[[Path], NewRows], _suffix: str = ".parquet") -> NewRows:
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
        path = Path(folder) / f"rows{_suffix}"
        try:
            columns = {name: _build_column(name, [row[name] for row in rows]) for name in rows[0]}
            if _suffix == ".csv":
                _refuse_booleans(columns)
                pl.DataFrame(columns).write_csv(path)
            else:
                pl.DataFrame({_KEY: range(len(rows)), **columns}).write_parquet(path)
        except (OverflowError, TypeError, ValueError, pl.exceptions.PolarsError) as error:
            raise DataError(f"`rows` can't be read: {str(error)[:200]}", EXAMPLE) from error
        return _read_temporary_file(path, read_rows)._replace(key="", keys=())


def _refuse_booleans(columns: Mapping[str, pl.Series]) -> None:
    """Refuse values without one spelling, for a reader that hashes the texts of its cells."""
    for name, column in columns.items():
        if column.dtype == pl.Boolean:
            raise DataError(f"`{name[:100]}` holds booleans", "give them as texts, spelt as in the training's file")


def _read_temporary_file(path: Path, read_rows: Callable[[Path], NewRows]) -> NewRows:
    try:
        found = read_rows(path)
    except DataError as error:
        hint = error.hint and re.sub(rf"`?{_KEY}`?(, )?", "", error.hint).rstrip(", ")
        raise DataError(error.problem.replace(str(path), path.stem), hint) from error
    # Notes on the temporary file mean nothing to a client, and may name the server's files.
    return found._replace(notes=[note for note in found.notes if not isinstance(note, FileNote)])


def _build_column(name: str, values: list[Any]) -> pl.Series:
    """Build a polars column from JSON values, inferring its type; raise if the values have mixed types."""
    values = list(map(_to_plain_value, values))
    types = set(map(type, values)) - {type(None)}
    for allowed, dtype in (({str}, pl.String), ({bool}, pl.Boolean), ({int}, pl.Int64), ({int, float}, pl.Float64)):
        if types <= allowed:
            return pl.Series(values, dtype=dtype)
    raise DataError(f"`{name[:100]}` must be a text in all rows, or a number in all rows", EXAMPLE)


def _to_plain_value(value: Any) -> Any:
    """Convert NumPy's scalars, dates and NaN to values of JSON."""
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, datetime.date):
        return value.isoformat()
    return None if isinstance(value, float) and math.isnan(value) else value
