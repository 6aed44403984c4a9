"""Reads the records of JSON, Parquet, Arrow and other tables, with their lists and objects."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import polars as pl

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.columns.files import read_cells, read_nested, report_failures
from quorate.tasks.columns.gated_tables import read_guarded
from quorate.tasks.data_gate import get_gate
from quorate.tasks.readers import DAMAGED
from quorate.tasks.readers.gated_records import read_guarded_records
from quorate.tasks.readers.lines import bad_line, read_lines

JSON = (".json", ".jsonl", ".ndjson")
NESTED = (".parquet", ".pq", ".arrow")
"""The suffixes of tables whose cells may be lists and objects."""
_ROWS = 256  # of a table that are Python objects at a time
_BLANKS = re.compile(r"[ \t\n\r]*")


class Record(NamedTuple):
    """A JSON object, or a row of a table.

    Args:
        place: the record's location in the file, such as "line 3".
        origin: the id of its person or row, when read at a site; see `quorate.tasks.people.origins`.
    """

    place: str
    fields: Mapping[str, Any]
    origin: int | None


def format_suffix(path: Path) -> str:
    """Return a file's lower-case suffix, ignoring a trailing `.gz`."""
    return Path(path.name.removesuffix(".gz")).suffix.lower()


def read_records(path: Path, notes: list[str]) -> Iterator[Record]:
    """Yield the records of a file; at a site, without their forbidden fields.

    Args:
        notes: the list to which assumptions about the file are added.

    Raises:
        DataError: if the file can't be read.
    """
    gate, suffix = get_gate(), format_suffix(path)
    if suffix not in (*JSON, *NESTED):
        yield from _read_flat_table(path, notes)
        return
    read = _read_json if suffix in JSON else _read_nested_table
    unguarded = ((place, record, None) for place, record in read(path))
    for place, record, origin in (
        unguarded if gate is None else read_guarded_records(gate, path, read, suffix in NESTED)
    ):
        if not isinstance(record, Mapping):
            raise DataError(f"`{path}`: {place} holds no object, but {json.dumps(record)[:40]}", DAMAGED)
        yield Record(place, record, origin)


def _read_json(path: Path) -> Iterator[tuple[str, Any]]:
    """Yield (location, value) for each line of a JSON Lines file, or for each element of a top-level JSON list."""
    lines = ((number, text) for number, text in read_lines(path, limits.LINE_BYTES) if text.strip())
    if (first := next(lines, None)) is None:
        return
    number, is_list = first[0], first[1].lstrip().startswith("[")
    try:
        if is_list:
            elements = _iter_json_list(text for _, text in chain([first], lines))
            yield from ((f"record {place}", each) for place, each in enumerate(elements, start=1))
        else:
            for number, text in chain([first], lines):
                yield f"line {number}", json.loads(text)
    except (ValueError, RecursionError) as error:
        wrong = "begins a list that is not valid JSON" if is_list else "is not valid JSON"
        raise bad_line(path, number, f"{wrong}: {str(error)[:100]}") from error


def _iter_json_list(lines: Iterable[str]) -> Iterator[Any]:
    """Parse a JSON list one element at a time, since the whole list would take several times the text's memory."""
    text, decoder = "\n".join(lines), json.JSONDecoder()

    def skip_blanks(place: int) -> int:
        """Return the position of the first non-whitespace character of the text at or after `place`."""
        found = _BLANKS.match(text, place)
        return found.end() if found else place

    place = skip_blanks(text.index("[") + 1)
    has_more = not text.startswith("]", place)
    while has_more:
        element, place = decoder.raw_decode(text, place)
        yield element
        place = skip_blanks(place)
        if has_more := text.startswith(",", place):
            place = skip_blanks(place + 1)
    if text[place:].strip() != "]":
        raise json.JSONDecodeError("Expecting ',' or the end of the list", text, place)


def _read_nested_table(path: Path) -> Iterator[tuple[str, Any]]:
    """Yield (location, row as a dict) for each row of a Parquet or Arrow file."""
    with report_failures(path):
        rows = read_nested(path).iter_rows(named=True, buffer_size=_ROWS)
        for number, row in enumerate(rows, start=1):
            yield f"row {number}", {key: _drop_nulls(value) for key, value in row.items()}


def _drop_nulls(value: Any) -> Any:
    """Recursively remove null-valued keys from a nested cell.

    A table adds such keys to give all its objects the same keys.
    """
    if isinstance(value, dict):
        return {key: _drop_nulls(each) for key, each in value.items() if each is not None}
    if isinstance(value, list) and value and isinstance(value[0], dict | list):
        return [_drop_nulls(each) for each in value]
    return value


def _read_flat_table(path: Path, notes: list[str]) -> Iterator[Record]:
    """Yield the rows of a CSV file or workbook as literal text, so that "None" and "007" stay unchanged."""
    with report_failures(path):
        if (gate := get_gate()) is None:
            table = read_cells(path, "", "", (), lambda name: True)
        else:
            table = read_guarded(gate, path, "", "", (), lambda name: True, as_written=True)
        notes += [f"{path.name}: {note}" for note in table.notes]
        header = tuple(table.columns)
        frame = pl.DataFrame({str(place): each.as_text() for place, each in enumerate(table.columns.values())})
        origins = [None] * len(table) if table.origins is None else table.origins[:, 0].tolist()
        for number, row in enumerate(frame.iter_rows(buffer_size=_ROWS)):
            if any(row) and row != header:
                fields = {name: cell or None for name, cell in zip(header, row, strict=True)}
                yield Record(f"row {number + 1} below the header", fields, origins[number])
