"""Reads tables from workbooks (.xlsx, .xlsb, .xls and .ods), which store numbers and dates apart from text."""

from __future__ import annotations

import io
import json
import os
import signal
import subprocess
import sys
import threading
import zipfile
from bisect import bisect_left
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import polars as pl

from quorate.core import limits, units
from quorate.core.errors import DataError, suggestion
from quorate.core.idle_process import wait_for_hang
from quorate.tasks.columns import UNCOMPUTED, ByName, Cells, Table
from quorate.tasks.columns.layout import Locate, find_header
from quorate.tasks.columns.new_rows import is_reading_new_rows
from quorate.tasks.columns.notes import NO_HEADER
from quorate.tasks.readers import DAMAGED, LIMIT, open_file
from quorate.tasks.readers.dialect import SAMPLE
from quorate.tasks.readers.old_reading import is_old_reading

SUFFIXES = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
_SCRIPT = Path(__file__).with_name("workbook_process.py")
_SLOWEST = 100  # seconds of wall time for each second of processor time, on a very busy machine
_SMALLER = "delete cells that lie far outside the table, or save the table as CSV"


def read_workbook(path: Path, sheet: str = "", names: Sequence[str] = (), locate: Locate = find_header) -> Table:
    """Read a sheet of a workbook.

    Args:
        sheet: the sheet's name; "": the visible sheet with the most cells, with a note if there are others.
        names: the names of all columns, for a sheet that may have no header.
        locate: finds the header.

    Raises:
        DataError: if the file can't be read, is protected by a password, is beyond the limits, or holds no such sheet
            or no table.
    """
    facts, rows = _read_sheet(path, sheet)
    name, others = facts["sheet"], ", ".join(f"`{each}`" for each in facts["others"])
    notes = [f"read the sheet `{name}`, not {others}"] if others else []
    hidden = ", ".join(f"`{each}`" for each in facts["hidden"])
    notes += [f"left out the hidden sheet{'s' * (len(facts['hidden']) > 1)} {hidden}"] if hidden else []
    empty = [""] * facts["width"]
    top = range(min(SAMPLE, facts["height"]))
    first = [[_cell_to_text(cell) for cell in rows[number]] if number in rows else empty for number in top]
    header = locate(first, names)
    if not header.names:  # a short table, and a cell far below it
        header = locate(first[: max((number + 1 for number in top if number in rows), default=0)], names)
    if not header.names:
        raise DataError(
            f"`{path}` holds no table in its sheet `{name}`",
            f"name another one; hidden: {hidden}" if hidden else "name another one",
        )
    if len(header.names) > len(empty):
        raise DataError(f"`{path}` has {len(empty)} columns in its sheet `{name}`, not {len(header.names)}", DAMAGED)
    if header.row < 0 and not names:
        notes.append(NO_HEADER)
    elif header.row > 0 and any(map(any, first[: header.row])):
        notes.append(f"left out the {header.row} rows above the header")
    numbers = [number for number in rows if number >= header.first]
    if facts["uncomputed"] and not is_old_reading():
        numbers = _mark_uncomputed(rows, numbers, facts["uncomputed"], len(empty))
        if not numbers:
            raise DataError(
                f"`{path}` has only formulas without a stored value in its sheet `{name}`",
                "open the workbook in a spreadsheet program, recalculate and save it",
            )
    if is_reading_new_rows() and numbers:
        limits.require_table(path, numbers[-1], len(header.names))
        numbers = list(range(header.first, numbers[-1] + 1))
    for what, places in (("row", numbers), ("column", range(len(header.names)))):
        if count := sum(
            bisect_left(places, end) - bisect_left(places, first) for first, end in facts[f"hidden_{what}s"]
        ):
            notes.append(f"read {count:,} hidden {what}{'s' * (count > 1)} like the others")
    body, columns = [rows.get(number, empty) for number in numbers], ByName[Cells]()
    for place, each in enumerate(header.names):
        column = [row[place] for row in body]
        if column.count("") < len(column) or not each.startswith("column "):
            columns[each] = _column_to_cells(column)
    return Table(path, columns, lambda row: numbers[row] + 1, ".", notes)


def _mark_uncomputed(rows: dict[int, list[Any]], numbers: list[int], cells: list[list[int]], width: int) -> list[int]:
    """Set the listed formula cells to `UNCOMPUTED`, and return the numbers of the rows that still have real values."""
    for number, place in cells:
        if number in rows and place < width:
            rows[number][place] = UNCOMPUTED
    return [number for number in numbers if any(cell not in ("", UNCOMPUTED) for cell in rows[number])]


def _read_sheet(path: Path, sheet: str) -> tuple[dict[str, Any], dict[int, list[Any]]]:
    """Read a sheet in a subprocess; return its metadata, and its non-empty rows by number. See `workbook_process`."""
    content = _read_content(path)
    memory = min(limits.machine_memory(), limits.WORKBOOK_BYTES + limits.WORKBOOK_RATIO * len(content))
    seconds = limits.WORKBOOK_SECONDS + limits.WORKBOOK_SECONDS_PER_MB * len(content) // 10**6
    arguments = json.dumps(
        {"sheet": sheet, "memory": memory, "seconds": seconds, "also_hidden": is_old_reading()}
    ).encode()
    done = _run_script(path, arguments + b"\n" + content, seconds, _SCRIPT, _SMALLER)
    if done.returncode == -signal.SIGXCPU:
        raise DataError(f"`{path}` takes more than {seconds} seconds to read, too long for its size", _SMALLER)
    if done.returncode:
        said = done.stderr.decode(errors="replace").strip()
        if done.returncode < 0 or any(word in said for word in ("MemoryError", "capacity overflow")):
            raise DataError(f"`{path}` takes more than {units.size(memory)} of memory to read", _SMALLER)
        raise DataError(f"`{path}` can't be read: {said.rpartition(chr(10))[2][:200]}", DAMAGED)
    lines = map(json.loads, io.BytesIO(done.stdout))
    facts = next(lines)
    match facts.get("problem"):
        case "password":
            raise DataError(f"`{path}` is protected by a password", "save a copy without one")
        case "invalid" if "limit exceeded" in facts["reason"].lower():
            raise DataError(f"`{path}` has a sheet that is too large to read: {facts['reason']}", _SMALLER)
        case "invalid":
            raise DataError(f"`{path}` is not a valid workbook: {facts['reason']}", DAMAGED)
        case "hidden":
            raise DataError(f"`{path}` has only hidden sheets", f"name one: sheet = {json.dumps(facts['sheets'][0])}")
        case "sheet":
            raise DataError(f"`{path}` has no sheet `{sheet}`", suggestion(sheet, facts["sheets"]))
    return facts, dict(lines)


def _run_script(path: Path, given: bytes, seconds: int, script: Path, hint: str) -> subprocess.CompletedProcess[bytes]:
    """Run a script that reads a file, and kill it if it hangs: a sleeping process never reaches its CPU limit."""
    command = [sys.executable, "-P", str(script)]  # -P: modules in the script's folder must not shadow others
    # Rust deadlocks if it has no memory for the backtrace of a failed allocation.
    environment = os.environ | {"RUST_BACKTRACE": "0", "RUST_LIB_BACKTRACE": "0"}
    ended, hangs, pipe = threading.Event(), threading.Event(), subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment) as process:

        def kill_if_hanging() -> None:
            """Watch the process that reads the file; if it hangs, set `hangs` and kill the process."""
            if wait_for_hang(process.pid, limits.WORKBOOK_IDLE_SECONDS, _SLOWEST * seconds, ended):
                hangs.set()
                process.kill()

        watcher = threading.Thread(target=kill_if_hanging, daemon=True)
        try:
            watcher.start()
            output, errors = process.communicate(given)
        finally:
            ended.set()
            process.kill()
        watcher.join()
    if hangs.is_set() and process.returncode:
        raise DataError(f"`{path}` can't be read: the process that reads it stopped making progress", hint)
    return subprocess.CompletedProcess(command, process.returncode, output, errors)


def _read_content(path: Path) -> bytes:
    """Return a workbook's bytes, after checking its declared sizes against the limits."""
    with open_file(path) as file:
        size = expanded = file.seek(0, io.SEEK_END)
        if zipfile.is_zipfile(file):
            try:
                expanded = sum(each.file_size for each in zipfile.ZipFile(file).infolist())
            except (zipfile.BadZipFile, ValueError, NotImplementedError) as error:
                raise DataError(f"`{path}` is not a valid workbook: {error}", DAMAGED) from error
        if max(size, expanded) > LIMIT:
            raise DataError(f"`{path}` decompresses to more than {LIMIT} bytes", "split the table")
        limits.require_expansion(path, expanded, size)
        limits.require_memory(f"`{path}`", 2 * size)
        file.seek(0)
        return file.read()


def _cell_to_text(cell: Any) -> str:
    """Return a cell as text; a whole number has no decimal point."""
    if isinstance(cell, list):
        return str(cell[1])
    return str(int(cell)) if isinstance(cell, float) and cell.is_integer() else str(cell).strip()


def _column_to_cells(column: list[Any]) -> Cells:
    """Convert a sheet's column to `Cells`, separating texts, numbers and dates."""
    text, numbers, dates = list[str | None](), list[float | None](), list[float | None]()
    for cell in column:
        is_number = isinstance(cell, int | float) and not isinstance(cell, bool)
        day = cell[0] if isinstance(cell, list) else None
        text.append(None if is_number or day is not None or cell == "" else str(cell))
        numbers.append(float(cell) if is_number else None)
        dates.append(day)
    return Cells(
        pl.Series(text, dtype=pl.String), pl.Series(numbers, dtype=pl.Float64), pl.Series(dates, dtype=pl.Float64)
    )
