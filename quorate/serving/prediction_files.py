"""Reads inputs for predictions, and writes the predictions; nothing is unpickled."""

from __future__ import annotations

import io
import math
import zipfile
import zlib
from collections.abc import Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.core.files import quote_path, require_replaceable, write_atomically
from quorate.runs.report.table_file import csv_text
from quorate.tasks import Task
from quorate.tasks.data.new_rows import NewRows, read_new_rows
from quorate.tasks.readers import open_file

TABLES = (".csv", ".xlsx")
"""The file extensions to which the predictions for a table's rows can be written."""
ARRAYS = (".npy", ".npz", ".safetensors")
"""The extensions of files that hold arrays."""
_UNREADABLE = (OSError, ValueError, TypeError, EOFError, MemoryError, SafetensorError, zipfile.BadZipFile, zlib.error)
Table = dict[str, Sequence[Any]]


def read(path: Path) -> tuple[Tensor, Tensor | None]:
    """Return inputs (n, ...), and targets (n, ...) if there are any.

    Args:
        path: `.npy`, an array of inputs; or `.npz` or `.safetensors`, with `x` and perhaps `y`.

    Raises:
        DataError: if there is no such file, it is of another kind or damaged, or x and y don't fit together.
    """
    try:
        held = _load_arrays(path)
    except FileNotFoundError as error:
        raise DataError(f"there is no file `{path}`") from error
    except _UNREADABLE as error:
        raise DataError(f"`{path}` can't be read: {str(error)[:200]}") from error
    if "x" not in held:
        raise DataError(f"`{path}` holds no `x`", f"it holds {', '.join(sorted(held)[:8]) or 'nothing'}")
    x, y = held["x"], held.get("y")
    if not x.dim() or (y is not None and (not y.dim() or len(y) != len(x))):
        raise DataError(f"`{path}`: x and y must hold one entry per sample")
    return x, y


def read_for(task: Task, path: Path) -> NewRows:
    """Read a file as inputs for a task's model: arrays (see `read`), or a table with the columns of the task's data.

    Raises:
        DataError: if they can't be read.
    """
    if path.suffix in ARRAYS:
        return NewRows(*read(path), is_table=False)
    return read_new_rows(path, task.train) if task.read_rows is None else task.read_rows(path)


def as_table(rows: NewRows, predictions: Sequence[Tensor], outputs: Sequence[Tensor] = ()) -> Table:
    """Return the predictions for a table's rows as columns, preceded by the rows' keys if they have any.

    Args:
        outputs: the model's outputs, as batches of shape (n, ...).
    """
    found: Table = {}
    values = [each.reshape(-1).tolist() for each in predictions]
    if rows.classes is not None and not predictions[0].is_floating_point():
        values = [[rows.classes[value] for value in each] for each in values]
    single = len(values[0]) == 1
    for place, column in enumerate(zip(*values, strict=True)):
        found["prediction" if single else f"prediction_{place + 1}"] = column
    if rows.logits and outputs:
        sure = torch.cat([each.softmax(dim=1).amax(dim=1) for each in outputs])
        found["probability"] = [round(each, 4) for each in sure.tolist()]
        found |= rows.decide(torch.cat(list(outputs)))
    key = f"{rows.key} (key)" if rows.key in found else rows.key
    return {key: rows.keys, **found} if rows.keys else found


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
    if not isinstance(cell, str) and math.isfinite(cell):
        sheet.write(row, column, cell)
    elif (text := str(cell)).startswith("<r>") and text.endswith("</r>"):  # XlsxWriter would take it for its own XML
        sheet.write_rich_string(row, column, text[0], text[1], text[2:])
    elif text:
        sheet.write_string(row, column, text)  # `write` makes a formula of `{=...}`, whatever the options say


def _load_arrays(path: Path) -> dict[str, Tensor]:
    """Load the tensors of an .npy, .npz or .safetensors file by name, within the memory limits."""
    if path.suffix not in ARRAYS:
        raise DataError(f"`{path}` is not a file of inputs", "write inputs with numpy.save, as .npy")
    size = path.stat().st_size
    with open_file(path) as file:
        limits.require_memory(f"`{path}`", size)
        if path.suffix == ".safetensors":
            return load(file.read())
        held = np.load(file, allow_pickle=False)
        if isinstance(held, np.ndarray):
            return {"x": torch.from_numpy(held)}
        entries = [each for each in held.zip.infolist() if each.filename.removesuffix(".npy") in ("x", "y")]
        expanded = sum(each.file_size for each in entries)
        limits.require_expansion(path, expanded, size)
        limits.require_memory(f"`{path}`", expanded)
        return {name: torch.from_numpy(held[name]) if name in ("x", "y") else torch.empty(0) for name in held.files}


def write_table(path: Path, table: Table) -> None:
    """Write predictions as CSV or, to `.xlsx`, as a workbook.

    Raises:
        DataError: if they can't be written, or a workbook can't hold them.
    """
    require_replaceable(path)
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
