"""Reads inputs for predictions, and writes the predictions; nothing is unpickled."""

from __future__ import annotations

import csv
import io
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.files import require_replaceable, write_atomically
from quorate.runs.report.table_file import as_text
from quorate.tasks import Task
from quorate.tasks.data.new_rows import NewRows, read_new_rows

TABLES = (".csv", ".xlsx")
"""Endings of files to which the predictions of a table's rows can be written."""
_ARRAYS = (".npy", ".npz", ".safetensors")
Table = dict[str, Sequence[Any]]


def read(path: Path) -> tuple[Tensor, Tensor | None]:
    """Return inputs (n, ...), and targets (n, ...) if there are any.

    Args:
        path: `.npy`, an array of inputs; or `.npz` or `.safetensors`, with `x` and perhaps `y`.

    Raises:
        DataError: if there is no such file, it is of another kind or damaged, or x and y don't fit together.
    """
    try:
        held = _arrays(path)
    except FileNotFoundError as error:
        raise DataError(f"there is no file `{path}`") from error
    except (OSError, ValueError, TypeError, EOFError, MemoryError, SafetensorError, zipfile.BadZipFile) as error:
        raise DataError(f"`{path}` can't be read: {str(error)[:200]}") from error
    if "x" not in held:
        raise DataError(f"`{path}` holds no `x`", f"it holds {', '.join(sorted(held)[:8]) or 'nothing'}")
    x, y = held["x"], held.get("y")
    if not x.dim() or (y is not None and (not y.dim() or len(y) != len(x))):
        raise DataError(f"`{path}`: x and y must hold one entry per sample")
    return x, y


def read_for(task: Task, path: Path) -> NewRows:
    """Return the inputs of a file for a task's model: arrays, see `read`, or a table with the columns of its data.

    Raises:
        DataError: if they can't be read.
    """
    if path.suffix in _ARRAYS:
        return NewRows(*read(path), is_table=False)
    return read_new_rows(path, task.train) if task.read_rows is None else task.read_rows(path)


def as_table(rows: NewRows, predictions: Sequence[Tensor], outputs: Sequence[Tensor] = ()) -> Table:
    """Return the predictions of a table's rows by column, after their keys if they have any.

    Args:
        outputs: of the model, (n, ...) for some rows each.
    """
    found: Table = {rows.key: rows.keys} if rows.keys else {}
    values = [each.reshape(-1).tolist() for each in predictions]
    if rows.classes is not None and not predictions[0].is_floating_point():
        values = [[rows.classes[value] for value in each] for each in values]
    single = len(values[0]) == 1
    for place, column in enumerate(zip(*values, strict=True)):
        found["prediction" if single else f"prediction_{place + 1}"] = column
    if rows.logits and outputs:
        sure = torch.cat([each.softmax(dim=1).amax(dim=1) for each in outputs])
        found["probability"] = [round(each, 4) for each in sure.tolist()]
    return found


def to_csv(table: Table) -> str:
    """Return a table as CSV; texts that a spreadsheet would take for formulas begin with an apostrophe."""
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(table)
    for row in zip(*table.values(), strict=True):
        writer.writerow([as_text(cell) if isinstance(cell, str) else cell for cell in row])
    return text.getvalue()


def _to_workbook(table: Table) -> bytes:
    """Return a table as a workbook, in which texts stay texts."""
    import xlsxwriter

    buffer = io.BytesIO()
    options = {"strings_to_formulas": False, "strings_to_urls": False, "strings_to_numbers": False}
    with xlsxwriter.Workbook(buffer, {"in_memory": True, **options}) as workbook:
        sheet = workbook.add_worksheet("predictions")
        for place, (name, column) in enumerate(table.items()):
            sheet.write_column(0, place, [name, *column])
    return buffer.getvalue()


def _arrays(path: Path) -> dict[str, Tensor]:
    if path.suffix == ".safetensors":
        return load(path.read_bytes())
    if path.suffix not in _ARRAYS:
        raise DataError(f"`{path}` is not a file of inputs", "write inputs with numpy.save, as .npy")
    with path.open("rb") as file:
        held = np.load(file, allow_pickle=False)
        arrays = {"x": held} if isinstance(held, np.ndarray) else {name: held[name] for name in held.files}
    return {name: torch.from_numpy(array) for name, array in arrays.items()}


def write_table(path: Path, table: Table) -> None:
    """Write predictions as CSV or, to `.xlsx`, as a workbook.

    Raises:
        DataError: if they can't be written.
    """
    require_replaceable(path)
    _write(path, _to_workbook(table) if path.suffix == ".xlsx" else to_csv(table).encode())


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
    try:
        write_atomically(path, content)
    except OSError as error:
        raise DataError(f"`{path}` can't be written: {error.strerror}") from error


def require_npz(path: Path) -> None:
    """Refuse another kind of file for predictions, best before they are computed.

    Raises:
        DataError: with the name to use.
    """
    if path.suffix != ".npz":
        raise DataError(
            f"predictions are written to an .npz file, not to `{path}`", f"--out {path.with_suffix('.npz')}"
        )
