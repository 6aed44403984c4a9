"""Detects whether a file holds a table, whatever its name. In doubt it counts as one, so that the gate refuses it."""

from __future__ import annotations

import csv
import gzip
import re
import zlib
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from quorate.tasks.data_gate.rules import fold_names
from quorate.tasks.readers.dialect import SEPARATORS, split_rows
from quorate.tasks.readers.lines import _STATISTICAL, find_unicode_form

_SUFFIXES = (
    *(".csv", ".tsv", ".tab", ".psv", ".xlsx", ".xlsm", ".xlsb", ".xls", ".ods", ".parquet", ".pq"),
    *(".json", ".jsonl", ".ndjson", ".xml", ".arff", ".arrow", ".feather", ".orc", ".avro"),
    ".por",
    *(".sav", ".zsav", ".dta", ".sas7bdat", ".sas7bcat", ".xpt", ".rds", ".rdata", ".dbf", ".db", ".sqlite", ".sql"),
)
_BINARY_TABLE = re.compile(
    rb"PAR1|ARROW1|SQLite format|\xd0\xcf\x11\xe0|PK\x03\x04.{26}(\[Content_Types\]|mimetype|_rels/|xl/|docProps/)",
    re.DOTALL,
)
_RECORDS = re.compile(r'\s*(\{\s*"|\[\s*[\[{]|<\?xml)')
_START = 1 << 20  # bytes that are examined
_LINES = 200  # that are examined
_FEWEST_ROWS = 5  # of a table in which no column has a known name
_REGULAR = 0.8  # share of its lines that have the same number of cells


def holds_table(path: Path, known: Collection[str]) -> bool:
    """Guess from a file's suffix and first bytes whether it holds a table or records with named fields.

    Args:
        known: Normalized column names. A header with one of them marks a table even if it is small or irregular.
    """
    if Path(path.name.lower().removesuffix(".gz")).suffix in _SUFFIXES:
        return True
    start = _read_start(path)
    if _BINARY_TABLE.match(start) or re.match(_STATISTICAL, start):
        return True
    text = start.decode(find_unicode_form(start[:4]), "replace")
    if "\0" in text:
        return False
    lines = [line for line in text.splitlines() if line.strip()][:_LINES]
    if holds_records(text) or (len(lines) > 1 and fold_names(lines[:1]) & set(known)):
        return True
    by_separator = [_split_into_cells(lines, separator) for separator in SEPARATORS]
    by_blanks = [line.split() for line in lines[:2]]
    return any(map(_is_regular, by_separator)) or any(_has_header(rows, known) for rows in (*by_separator, by_blanks))


def holds_records(start: str) -> bool:
    """Return whether a text begins as JSON or XML does."""
    return _RECORDS.match(start) is not None


def _read_start(path: Path) -> bytes:
    """Return the first bytes of a file, decompressed if it is a gzip file."""
    with path.open("rb") as file:
        start = file.read(_START)
    if start.startswith(b"\x1f\x8b"):
        with suppress(OSError, EOFError, zlib.error), gzip.open(path) as stream:
            return stream.read(_START)
    return start


def _split_into_cells(lines: Sequence[str], separator: str) -> list[list[str]]:
    """Parse lines as CSV, falling back to a plain split at the separator if parsing fails."""
    try:
        return list(split_rows(lines, separator))
    except csv.Error:
        return [line.split(separator) for line in lines]


def _is_regular(rows: Sequence[Sequence[str]]) -> bool:
    """Return whether most rows have the same number of cells, and more than one."""
    if len(rows) < _FEWEST_ROWS:
        return False
    ((width, count),) = Counter(map(len, rows)).most_common(1)
    return width > 1 and count >= _REGULAR * len(rows)


def _has_header(rows: Sequence[Sequence[str]], known: Collection[str]) -> bool:
    """Return whether a row names a known column, and the next one has as many cells."""
    return any(1 < len(row) == len(below) and fold_names(row) & set(known) for row, below in pairwise(rows))
