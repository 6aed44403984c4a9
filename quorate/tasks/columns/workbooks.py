"""Tables in workbooks of spreadsheet programs, which know numbers and dates from text: .xlsx, .xlsb, .xls and .ods."""

from __future__ import annotations

import datetime
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import polars as pl
from python_calamine import CalamineError, CalamineWorkbook, PasswordError, load_workbook

from quorate.core.errors import DataError, suggestion
from quorate.tasks.columns import ByName, Cells, Table
from quorate.tasks.columns.layout import SAMPLE, Locate, find_header
from quorate.tasks.readers import DAMAGED, LIMIT, open_file

SUFFIXES = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")


def read_workbook(path: Path, sheet: str = "", names: Sequence[str] = (), locate: Locate = find_header) -> Table:
    """Read a sheet of a workbook.

    Args:
        sheet: its name; "": the one with most cells, which is noted if there are others.
        names: of all columns, if there may be no header.
        locate: finds the header.

    Raises:
        DataError: if the file can't be read, is protected by a password, or holds no such sheet or no table.
    """
    _require_size(path)
    try:
        with open_file(path) as file, load_workbook(file) as workbook:
            name, notes = _chosen(path, workbook, sheet)
            rows = workbook.get_sheet_by_name(name).to_python(skip_empty_area=False)
    except PasswordError as error:
        raise DataError(f"`{path}` is protected by a password", "save a copy without one") from error
    except CalamineError as error:
        raise DataError(f"`{path}` is not a valid workbook: {error}", DAMAGED) from error
    header = locate([[_written(cell) for cell in row] for row in rows[:SAMPLE]], names)
    if not header.names:
        raise DataError(f"`{path}` holds no table in its sheet `{name}`", "name another one")
    if header.row < 0 and not names:
        notes.append("the table has no header: its columns are called `column 1` and so on")
    elif header.row > 0 and any(any(map(_written, row)) for row in rows[: header.row]):
        notes.append(f"left out the {header.row} rows above the header")
    body = rows[header.first :]
    columns = ByName({each: _cells([row[place] for row in body]) for place, each in enumerate(header.names)})
    return Table(path, columns, lambda row: header.first + row + 1, ".", notes)


def _require_size(path: Path) -> None:
    """Refuse a workbook that decompresses to more than the limit.

    Raises:
        DataError: with the limit.
    """
    with open_file(path) as file:
        if not zipfile.is_zipfile(file):
            return
        try:
            size = sum(each.file_size for each in zipfile.ZipFile(file).infolist())
        except zipfile.BadZipFile as error:
            raise DataError(f"`{path}` is not a valid workbook: {error}", DAMAGED) from error
    if size > LIMIT:
        raise DataError(f"`{path}` decompresses to more than {LIMIT} bytes", "split the table")


def _chosen(path: Path, workbook: CalamineWorkbook, sheet: str) -> tuple[str, list[str]]:
    """Return the name of the sheet to read, and a note if it was guessed."""
    if sheet and sheet not in workbook.sheet_names:
        raise DataError(f"`{path}` has no sheet `{sheet}`", suggestion(sheet, workbook.sheet_names))
    if sheet or len(workbook.sheet_names) == 1:
        return sheet or workbook.sheet_names[0], []
    sizes = {}
    for name in workbook.sheet_names:
        each = workbook.get_sheet_by_name(name)
        sizes[name] = each.height * each.width
    largest = max(sizes, key=lambda name: sizes[name])
    others = [name for name, size in sizes.items() if size and name != largest]
    notes = [f"read the sheet `{largest}`, not {', '.join(f'`{name}`' for name in others)}"] if others else []
    return largest, notes


def _written(cell: Any) -> str:
    """Return a cell as text; a whole number has no decimal point."""
    return str(int(cell)) if isinstance(cell, float) and cell.is_integer() else str(cell).strip()


def _cells(column: list[Any]) -> Cells:
    """Return a column, whose texts, numbers and dates are apart."""
    text, numbers, dates = list[str | None](), list[float | None](), list[float | None]()
    for cell in column:
        is_number = isinstance(cell, int | float) and not isinstance(cell, bool)
        day = _day(cell)
        text.append(None if is_number or day is not None or cell == "" else str(cell))
        numbers.append(float(cell) if is_number else None)
        dates.append(day)
    return Cells(
        pl.Series(text, dtype=pl.String), pl.Series(numbers, dtype=pl.Float64), pl.Series(dates, dtype=pl.Float64)
    )


def _day(cell: Any) -> float | None:
    """Return a date in days since 1970; None for anything else."""
    if isinstance(cell, datetime.datetime):
        return (cell - datetime.datetime(1970, 1, 1)).total_seconds() / 86400
    return float((cell - datetime.date(1970, 1, 1)).days) if isinstance(cell, datetime.date) else None
