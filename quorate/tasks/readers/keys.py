"""Keys of rows, such as customer numbers, by which tables of several owners are matched.

Keys are compared as text. Blanks around them make no difference, nor do the two Unicode forms of an accented letter,
nor whether a program has written a whole number as `12`, `12.0` or `1.2E+01`. Everything else does: `0012` is not `12`,
and `AB1` is not `ab1`.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import polars as pl

from quorate.core.errors import DataError
from quorate.tasks.readers.lines import excerpt
from quorate.tasks.readers.tables import plain_number

_WHOLE, _EXPONENT = r"^(\d+)[.,]0$", r"^\d(?:[.,]\d+)?[eE]\+?\d{1,2}$"


def normalize_keys(path: Path, column: str, place: Callable[[int], int], cells: pl.Series) -> pl.Series:
    """Normalize the keys (n,) of a table's rows for comparison, and check that they are present and unique.

    Args:
        path: the file's path, for error messages.
        column: the key column's name, for error messages.
        place: function from a row index to the row's number in the file.

    Raises:
        DataError: if a key is missing, duplicated, or was rounded by a spreadsheet; the message names the rows.
    """
    keys = cells.str.strip_chars().str.normalize("NFC").str.replace(_WHOLE, "$1")
    written = {key: plain_number(key) for key in keys.filter(keys.str.contains(_EXPONENT)).unique()}
    if rounded := [key for key, plain in written.items() if not plain.isdigit()]:
        row = int(keys.is_in(rounded).arg_true()[0])
        raise DataError(
            f"`{path}`: row {place(row)} has {excerpt(keys[row])} as `{column}`, which a spreadsheet has rounded",
            "show the column as text or as whole numbers, and save the table again",
        )
    keys = keys.replace(written) if written else keys
    if (missing := (keys == "").fill_null(True)).any():
        raise DataError(
            f"`{path}`: row {place(int(missing.arg_true()[0]))} has no `{column}`, by which rows are matched",
            "fill it in, or leave out the row",
        )
    if (repeated := ~keys.is_first_distinct()).any():
        second = int(repeated.arg_true()[0])
        first = int((keys == keys[second]).arg_true()[0])
        raise DataError(
            f"`{path}`: rows {place(first)} and {place(second)} have the same `{column}`, {excerpt(keys[second])}",
            "one row for each key: leave one out, or join the rows",
        )
    return keys
