"""Reads the files of Stata, SPSS and SAS. Cells keep their codes; `value_labels` applies the labels later."""

from __future__ import annotations

import io
import json
import math
import re
import signal
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import polars as pl

from quorate.core import extras, limits, units
from quorate.core.errors import DataError
from quorate.tasks.columns import ByName, Cells, Table
from quorate.tasks.columns.display_formats import convert_times, is_user_format, strip_width
from quorate.tasks.columns.variables import Variable
from quorate.tasks.columns.workbooks import _run_script
from quorate.tasks.data_gate import get_gate
from quorate.tasks.readers import DAMAGED, LIMIT, find, open_file

CATALOG = ".sas7bcat"
FORMATS = {
    ".dta": ("Stata", "read_dta"),
    ".sav": ("SPSS", "read_sav"),
    ".zsav": ("SPSS", "read_sav"),
    ".sas7bdat": ("SAS", "read_sas7bdat"),
    ".xpt": ("SAS", "read_xport"),
    CATALOG: ("SAS", "read_sas7bcat"),
}
"""The program and the function of pyreadstat for each suffix."""

_SCRIPT = Path(__file__).with_name("readstat_process.py")
_SMALLER = "get the file again if it is damaged; otherwise save it with fewer columns, or as CSV"
_RECORD = 80  # bytes; a transport file is padded with blanks to a multiple
_TRANSPORT_HEADER = b"HEADER RECORD*******"


def read_labelled(path: Path, encoding: str = "") -> Table:
    """Read a table with the metadata of its columns.

    Args:
        encoding: The encoding of texts for which the file names none that fits; "": UTF-8, or else Windows-1252.

    Raises:
        DataError: If the file or its catalog is damaged, or beyond the limits.
        DataRefused: If a site's rules forbid the catalog.
        RecipeError: If pyreadstat is not installed.
    """
    suffix = path.suffix.lower()
    program, _ = FORMATS[suffix]
    if suffix == CATALOG:
        raise DataError(f"`{path}` is a catalog of value labels, not a table", "name only the .sas7bdat file beside it")
    extras.require(f"{program} files", "pyreadstat")
    try:
        "a".encode(encoding or "utf-8")
    except (LookupError, ValueError) as error:
        raise DataError(f"`{encoding}` is not an encoding", "name one such as cp1250") from error
    content = _read_content(path)
    size, output = _parse(path, content, encoding)
    limits.require_table(path, size["rows"], size["columns"])
    if suffix == ".xpt":
        _require_whole_rows(path, content, size["rows"] * size["row_bytes"])
    catalog = _find_catalog(path) if program == "SAS" else None
    formats = {} if catalog is None else _read_catalog(catalog, encoding)
    columns = ByName[Cells]()
    variables = dict[str, Variable]()
    for _ in range(size["columns"]):
        column = json.loads(output.readline())
        if column["storage"] == "string":
            values = pl.Series(column["texts"], dtype=pl.String)
        else:
            values = pl.Series(np.frombuffer(output.read(8 * size["rows"])), nan_to_null=True)
        column["labels"] = formats.get(strip_width(column["format"]), column["labels"])
        columns[column["name"]], variables[column["name"]] = _convert_column(values, column, program)
    notes = [] if catalog is None else [f"took value labels from `{catalog.name}`"]
    return Table(path, columns, lambda row: row + 1, ".", notes, _variables=variables)


def _read_content(path: Path) -> bytes:
    """Return a file's bytes, after checking its size, and the faults that ReadStat overlooks or doesn't name."""
    with open_file(path) as file:
        size = file.seek(0, io.SEEK_END)
        if size > LIMIT:
            raise DataError(f"`{path}` has more than {LIMIT} bytes", "split the file")
        limits.require_memory(f"`{path}`", 3 * size)
        file.seek(0)
        content = file.read()
    if content.startswith(b"<stata_dta>") and b"</stata_dta>" not in content[-4096:]:
        raise DataError(f"`{path}` is truncated: it lacks the end of a Stata file", DAMAGED)
    if content[8:17] == b"ENCRYPTED":
        raise DataError(f"`{path}` is protected by a password", "save a copy without one")
    if content.startswith((b"**COMPRESSED**", b"LIB CONTROL")):
        raise DataError(f"`{path}` was written by PROC CPORT, which only SAS reads", "save the table as .sas7bdat")
    if content.startswith(_TRANSPORT_HEADER) and content.count(_TRANSPORT_HEADER + b"MEMB") > 1:
        raise DataError(f"`{path}` holds several data sets", "export each one to a file of its own")
    return content


def _parse(path: Path, content: bytes, encoding: str) -> tuple[dict[str, Any], io.BytesIO]:
    """Run `readstat_process` on a file; return the first line of its output, and the rest."""
    program, reader = FORMATS[path.suffix.lower()]
    memory = min(limits.machine_memory(), limits.WORKBOOK_BYTES + limits.TABLE_RATIO * len(content))
    seconds = limits.WORKBOOK_SECONDS + limits.WORKBOOK_SECONDS_PER_MB * len(content) // 10**6
    if content.startswith(b"$FL3"):  # compressed by zlib, with up to dozens of cells in a byte
        seconds *= 5
    cells = limits.most_rows(path, 0)
    arguments = {"reader": reader, "encoding": encoding, "memory": memory, "seconds": seconds, "cells": cells}
    done = _run_script(path, json.dumps(arguments).encode() + b"\n" + content, seconds, _SCRIPT, _SMALLER)
    if done.returncode == -signal.SIGXCPU:
        raise DataError(f"`{path}` takes more than {seconds} seconds to read, too long for its size", _SMALLER)
    if done.returncode:
        said = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        if "MemoryError" in said or done.returncode == -signal.SIGKILL:
            raise DataError(f"`{path}` takes more than {units.size(memory)} of memory to read", _SMALLER)
        raise DataError(f"`{path}` can't be read: {said[:200] or 'pyreadstat crashed on it'}", DAMAGED)
    output = io.BytesIO(done.stdout)
    first = json.loads(output.readline())
    if "problem" in first:
        raise DataError(f"`{path}` is truncated, or not a valid {program} file: {first['problem']}", DAMAGED)
    return first, output


def _require_whole_rows(path: Path, content: bytes, used: int) -> None:
    """Raise unless only padding follows the `used` bytes of a transport file's rows, whose number it doesn't state."""
    end = content.find(_TRANSPORT_HEADER + b"OBS") + _RECORD + used
    if len(content) % _RECORD or re.search(rb"[^ \0]", content[end:]):
        raise DataError(f"`{path}` is truncated: it ends within a row or a record", DAMAGED)


def _find_catalog(path: Path) -> Path | None:
    """Return the catalog beside a SAS file: that of the same name, or else that with SAS's default name."""
    for stem in (path.stem, "formats", "FORMATS"):
        for suffix in (CATALOG, CATALOG.upper()):
            if path.with_name(stem + suffix).is_file():
                return find(path.parent, stem + suffix)  # which asks a site's rules
    return None


def _read_catalog(path: Path, encoding: str) -> dict[str, Any]:
    """Return the pairs of code and label of each format. Only those of allowed columns reach a task."""
    gate = get_gate()
    with nullcontext() if gate is None else gate.reading(path, by_columns=True):
        content = _read_content(path)
    found, _ = _parse(path, content, encoding)
    return {strip_width(name): labels for name, labels in found["formats"].items()}


def _convert_column(values: pl.Series, column: Mapping[str, Any], program: str) -> tuple[Cells, Variable]:
    """Apply a column's declared missing values and its format to its values (n,)."""
    is_text = values.dtype == pl.String
    notes = [column["note"]]
    labels = {code: label.strip() for code, label in column["labels"] if isinstance(code, str) == is_text}
    for low, high in column["missing"]:
        if is_text:
            high = low
        else:  # ReadStat gives NaN for SPSS's LOWEST and HIGHEST
            low = -math.inf if math.isnan(low) else low
            high = math.inf if math.isnan(high) else high
        values = values.set(((values >= low) & (values <= high)).fill_null(False), None)
        labels = {code: label for code, label in labels.items() if not low <= code <= high}
    if column["missing"] or column["has_tags"]:
        notes.append("read the file's user-defined missing values as missing")
    if program == "SAS" and not column["labels"] and is_user_format(column["format"]):
        notes.append(f"read codes without labels, as no `formats{CATALOG}` beside the file defines their format")
    if program == "Stata" and not column["labels"] and column["names_labels"]:  # labels are last in the file
        notes.append("read codes without labels: the file names value labels that it lacks, and may be truncated")
    if column["storage"] == "float":  # 1.2 must not be above 1.2 in a condition, or differ from it in `missing`
        shortest = values.cast(pl.Float32).cast(pl.String).cast(pl.Float64)
        values = values.zip_with((values == values.floor()).fill_null(True), shortest)
    cells = _to_cells(values)
    codes = pl.Series(list(labels), dtype=values.dtype, strict=False)
    if not is_text and (times := convert_times(values, program, column["format"])):
        cells, note = times
        notes.append(note)
        if labels:
            cells = cells.without(values.is_in(codes.to_list()).fill_null(False))
            notes.append("read labelled codes among dates or times as missing")
            labels = {}
    pairs = zip(_to_cells(codes).as_text(), labels.values(), strict=False)
    by_text = {code.strip(): label for code, label in pairs if label}
    return cells, Variable(column["title"], by_text, list(filter(None, notes)), column["raw_name"])


def _to_cells(values: pl.Series) -> Cells:
    """Return texts or numbers as cells."""
    if values.dtype == pl.String:
        return Cells(values)
    return Cells(pl.Series(dtype=pl.String).clear(len(values)), values)
