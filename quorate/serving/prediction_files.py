"""Reads inputs for predictions, and writes the predictions; nothing is unpickled."""

from __future__ import annotations

import io
import math
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.core.files import quote_path, write_atomically
from quorate.core.own_inputs import require_expendable
from quorate.runs.model.input_files import ARRAYS as ARRAYS
from quorate.runs.model.input_files import read as read
from quorate.runs.model.predictor import Table
from quorate.runs.model.predictor import as_table as as_table
from quorate.runs.report.table_file import csv_text
from quorate.tasks.data.new_rows import NewRows

TABLES = (".csv", ".xlsx")
"""The file extensions to which the predictions for a table's rows can be written."""


def to_csv(table: Table) -> str:
    """Return a table as CSV; texts that a spreadsheet would take for formulas begin with an apostrophe."""
    return csv_text(chain([table], zip(*table.values(), strict=True)))


def require_room(path: Path, rows: int, columns: int = 1) -> None:
    """Raise if `path` is a workbook and the predictions exceed a sheet's size; best called before computing them.

    Raises:
        DataError: if they do; it names the limit, and suggests a CSV file.
    """
    if path.suffix == ".xlsx" and (rows >= limits.SHEET_ROWS or columns > limits.SHEET_COLUMNS):
        found = f"{rows:,} rows" if rows >= limits.SHEET_ROWS else f"{columns:,} columns"
        raise DataError(
            f"`{path}` can't hold {found}: a sheet has {limits.SHEET_ROWS - 1:,} rows below its header, and"
            f" {limits.SHEET_COLUMNS:,} columns",
            f"--out {quote_path(path.with_suffix('.csv'))}",
        )


def _require_alignment(path: Path, rows: NewRows) -> None:
    """Raise if `path` can't hold one row for each input."""
    require_room(path, len(rows.x) + len(rows.unread))
    if rows.unread and path.suffix not in TABLES:
        raise DataError(
            f"`{rows.unread[0][1]}` can't be read, and an array has no empty row for it",
            f"remove it, or write a table: --out {quote_path(path.with_suffix('.csv'))}",
        )


def _to_workbook(path: Path, table: Table) -> bytes:
    """Return a table as .xlsx bytes.

    Strings are never turned into formulas, and `nan` and `inf` are written as text.
    """
    import xlsxwriter

    require_room(path, max(map(len, table.values()), default=0), len(table))
    buffer = io.BytesIO()
    with xlsxwriter.Workbook(buffer, {"in_memory": True}) as workbook:
        sheet = workbook.add_worksheet("predictions")
        for place, (name, column) in enumerate(table.items()):
            for row, cell in enumerate([name, *column]):
                if len(str(cell)) > limits.SHEET_CHARACTERS:
                    raise DataError(
                        f"`{path}` can't hold the text of {len(cell):,} characters in row {row + 1} of `{name[:40]}`: a"
                        f" cell has {limits.SHEET_CHARACTERS:,}",
                        f"--out {quote_path(path.with_suffix('.csv'))}",
                    )
                _write_cell(sheet, row, place, cell)
    return buffer.getvalue()


def _write_cell(sheet: Any, row: int, column: int, cell: Any) -> None:
    """Write a worksheet cell as a finite number or as literal text, never as a formula."""
    if cell is None:
        return
    if not isinstance(cell, str) and math.isfinite(cell):
        sheet.write(row, column, cell)
    elif (text := str(cell)).startswith("<r>") and text.endswith("</r>"):  # XlsxWriter would take it for its own XML
        sheet.write_rich_string(row, column, text[0], text[1], text[2:])
    elif text:
        sheet.write_string(row, column, text)  # `write` makes a formula of `{=...}`, whatever the options say


def write_table(path: Path, table: Table) -> None:
    """Write predictions as CSV or, to `.xlsx`, as a workbook.

    Raises:
        DataError: if they can't be written, or a workbook can't hold them.
    """
    require_expendable(path)
    _write(path, _to_workbook(path, table) if path.suffix == ".xlsx" else to_csv(table).encode())


def write(path: Path, output: Tensor | None, prediction: Tensor) -> None:
    """Write a model's outputs, if they are known, and predictions to an .npz file.

    Raises:
        DataError: if it can't be written.
    """
    require_npz(path)
    buffer = io.BytesIO()
    if output is None:
        np.savez(buffer, prediction=prediction.numpy())
    else:
        np.savez(buffer, output=output.numpy(), prediction=prediction.numpy())
    _write(path, buffer.getvalue())


def _write(path: Path, content: bytes) -> None:
    """Write a file atomically, and raise `DataError` if that fails."""
    try:
        write_atomically(path, content)
    except OSError as error:
        raise DataError(f"`{path}` can't be written: {error.strerror}") from error


def require_npz(path: Path) -> None:
    """Raise unless `path` is an .npz file; best called before computing the predictions.

    Raises:
        DataError: if it is not; it suggests a file name.
    """
    if path.suffix != ".npz":
        raise DataError(
            f"predictions are written to an .npz file, not to `{path}`", f"--out {path.with_suffix('.npz')}"
        )
