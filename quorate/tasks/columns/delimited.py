"""Reads delimited text files, whose cells are separated by commas, semicolons, tabs or vertical bars.

Polars reads all cells as text. It rejects a lone quotation mark as in `12" screen`, a blank before a quoted cell, and
further separators at the end of a row. People's files have these, so Python's `csv` reads such files.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any

import polars as pl

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.core.library_versions import is_older
from quorate.tasks.columns import ByName, Cells, Table
from quorate.tasks.columns.earlier_runs import began_before_0_10
from quorate.tasks.columns.layout import find_header
from quorate.tasks.columns.new_rows import is_reading_new_rows
from quorate.tasks.columns.notes import NO_HEADER
from quorate.tasks.columns.truncation import require_complete
from quorate.tasks.readers import DAMAGED, LIMIT, open_content, open_file
from quorate.tasks.readers.dialect import SAMPLE, SEPARATORS, detect_separator, find_stated_separator, split_rows
from quorate.tasks.readers.expansion import require_gzip_expansion
from quorate.tasks.readers.lines import UTF_8, open_text, refuse_other_formats
from quorate.tasks.readers.texts import WINDOWS, detect_encoding, has_utf8_letters, read_pieces

MIXED_ENCODINGS = "correct the damaged cells, and save the file as UTF-8; or name its `encoding`, such as cp1252"
_START = limits.HEADER_CHARACTERS  # characters in which header and separator are found
_BLOCK = 1 << 20  # bytes
_LETTERS = re.compile(r"\w*[^\W\x00-\x7f]\w*")


def read_delimited(path: Path, encoding: str = "", names: Sequence[str] = ()) -> Table:
    """Read a table from a delimited text file, which may be gzip-compressed.

    Args:
        encoding: the file's text encoding; "": detect it, with a note if it is Windows-1252.
        names: the names of all columns, for a file that may have no header.

    Raises:
        DataError: if the file can't be read, holds no table, exceeds the limits, ends within a row, or has a row with
            more cells than its header.
    """
    lines = count_lines(path)
    is_new = is_reading_new_rows()
    found, notes = (encoding, []) if encoding else _choose_encoding(path)
    try:
        start = _read_text(path, found, _START)
        if len(start) == _START and "\n" not in start:
            raise _header_too_long_error(path)
        limits.require_columns(path, _count_columns(start))
        separator = detect_separator(start)
        stated = int(bool(find_stated_separator(start)))  # lines that state it
        numbered = list(islice(_parse_rows(path, start, separator), stated, SAMPLE))
        first = [[cell.strip() for cell in row] for _, row in numbered]
        header = find_header(first, names)
        if not header.names:
            raise DataError(f"`{path}` holds no table", DAMAGED)
        if len(start) == _START and header.first >= len(numbered) < SAMPLE - 1:
            raise _header_too_long_error(path)
        require_rows(path, lines, len(header.names), separator, found)
        begin = header.first + stated
        require_complete(path, encoding, separator, len(header.names), begin)
        skipped = numbered[header.first][0] - 1 if header.first < len(numbered) else start.count("\n") + 1
        frame = _read_with_polars(path, found, separator, len(header.names), skipped)

        def parse_body() -> Iterator[tuple[int, list[str]]]:
            """Yield the line and the cells of each row below the header."""
            return islice(_parse_rows(path, _read_text(path, found), separator), begin, None)

        empty_lines = set[int]()
        # Polars reads an empty line like a row of empty cells, but only the latter gets a prediction.
        if is_new and (frame is None or _has_blank_row(frame) or [] in first[header.first :]):
            frame = None
            if len(header.names) > 1:
                empty_lines = {line for line, row in parse_body() if len(row) < 2 and not "".join(row).strip()}
        if frame is None:
            rows = (each for each in parse_body() if each[0] not in empty_lines)
            frame = _frame_from_csv_rows(path, rows, len(header.names))
    except (LookupError, UnicodeDecodeError) as error:
        raise DataError(f"`{path}` is not {found}: {error}", "name its encoding, such as cp1250") from error
    if header.row < 0 and not names:
        notes.append(NO_HEADER)
    elif header.row > 0 and any(any(row) for row in first[: header.row]):
        notes.append(f"left out the {header.row} lines above the header")

    @cache
    def list_lines() -> list[int]:
        """Return the lines of all new rows, which may become their keys."""
        return [line for line, _ in parse_body() if line not in empty_lines]

    def line_number(row: int) -> int:
        """Return the 1-based line in the file at which the table's row `row` begins; 0 if there is no such row."""
        if is_new and row < len(list_lines()):
            return list_lines()[row]
        return next((line for line, _ in islice(parse_body(), row, None)), 0)

    has_gaps = bool(empty_lines) and min(empty_lines) < max(list_lines(), default=0)
    if has_gaps:
        notes.append(f"empty lines, such as line {min(empty_lines)}, are no rows and get no prediction")
    columns = ByName({name: Cells(frame[str(number)]) for number, name in enumerate(header.names)})
    return Table(path, columns, line_number, "." if separator == "," else "", notes, _has_gaps=has_gaps)


def _has_blank_row(frame: pl.DataFrame) -> bool:
    return bool(frame.select(pl.all_horizontal(pl.all().fill_null("").str.strip_chars() == "").any()).item())


def _header_too_long_error(path: Path) -> DataError:
    return DataError(
        f"`{path}` has no header that ends within its first {_START:,} characters",
        "save the table with fewer columns or shorter names, or as Parquet",
    )


def _count_columns(start: str) -> int:
    """Return the largest number of cells in any of the first lines without quotation marks, trying all separators."""
    lines = [line for line in start.split("\n", SAMPLE)[:SAMPLE] if '"' not in line]
    return 1 + max((line.count(each) for line in lines for each in SEPARATORS), default=0)


def count_lines(path: Path) -> int:
    """Count the lines of a table file, while checking its format and the size limits.

    Raises:
        DataError: if the file is of another format, or beyond the limits.
    """
    require_gzip_expansion(path)
    size = lines = unended = 0
    with open_content(path) as file:
        while block := file.read(_BLOCK):
            if not size:
                refuse_other_formats(path, block[:64])
            size, lines = size + len(block), lines + max(block.count(b"\n"), block.count(b"\r"))
            end = max(block.rfind(b"\n"), block.rfind(b"\r"))
            unended = unended + len(block) if end < 0 else len(block) - end - 1
            if end < 0 and b'"' not in block:  # a part of one row, which may lie below those that show the header
                limits.require_columns(path, max(block.count(each.encode()) for each in SEPARATORS))
            if max(size, path.stat().st_size) > LIMIT:
                raise DataError(f"`{path}` has more than {LIMIT} bytes", "split the file")
            if unended > limits.LINE_BYTES:
                raise DataError(f"`{path}`: line {lines + 1} has more than {limits.LINE_BYTES:,} bytes", DAMAGED)
    limits.require_memory(f"`{path}`", size)
    return lines


def require_rows(path: Path, lines: int, columns: int, separator: str, encoding: str) -> None:
    """Check, before a table is built, that it fits the memory limits once its short rows are padded.

    Args:
        lines: the result of `count_lines`.

    Raises:
        DataError: if the table exceeds a limit.
    """
    if lines > (most := limits.most_rows(path, columns)) and _has_quotes(path):  # cells may hold line breaks
        with open_text(path, encoding, "replace") as text, suppress(csv.Error):
            lines = sum(1 for _ in islice(split_rows(text, separator), most + 1))
    limits.require_table(path, lines, columns)


def _has_quotes(path: Path) -> bool:
    """Return whether the file's content contains a double quote anywhere."""
    with open_content(path) as file:
        return any(b'"' in block for block in iter(lambda: file.read(_BLOCK), b""))


def _read_text(path: Path, encoding: str, most: int = -1) -> str:
    """Return the first `most` characters of a file (all if -1), with line endings converted to Unix style."""
    with open_text(path, encoding) as text:
        return text.read(most)


def _parse_rows(path: Path, text: str, separator: str) -> Iterator[tuple[int, list[str]]]:
    """Parse delimited text, and yield (number of the first line, cells) for each row."""
    begin, reader = 1, split_rows(io.StringIO(text), separator)
    try:
        for row in reader:
            yield begin, row
            begin = reader.line_num + 1
    except csv.Error as error:
        raise DataError(f"`{path}`: line {begin} can't be read: {error}", DAMAGED) from error


def _choose_encoding(path: Path) -> tuple[str, list[str]]:
    """Return the encoding of a file, and a note if it is Windows-1252."""
    with open_content(path) as file:
        found = detect_encoding(file)
        if found != WINDOWS:
            return found, []
        file.seek(0)
        if not began_before_0_10() and has_utf8_letters(file):
            _require_utf8(path)
        file.seek(0)
        letters = next(each for each in read_pieces(file) if not each.isascii()).decode(WINDOWS, "replace")
    words = list(dict.fromkeys(_LETTERS.findall(letters)))[:3]
    return WINDOWS, [f"read as Windows-1252, with {', '.join(f'`{word}`' for word in words)}"]


def _require_utf8(path: Path) -> None:
    """Refuse the first line that is not UTF-8. `require_complete` reports a file that ends within a character."""
    with open_text(path, UTF_8, "surrogateescape") as text:
        for number, line in enumerate(text, 1):
            if byte := re.search("[\udc80-\udcff](?![\udc80-\udcbf]{0,2}\\Z)", line):
                raise DataError(
                    f"`{path}` is partly UTF-8, but line {number} is not: byte {ord(byte[0]) & 0xFF:#04x}",
                    MIXED_ENCODINGS,
                )


def _read_with_polars(path: Path, encoding: str, separator: str, width: int, skipped: int) -> pl.DataFrame | None:
    """Read all cells as text with polars; None if polars rejects the file, or a row has too many cells."""
    names = [str(place) for place in range(width + 1)]
    plain = encoding == UTF_8
    if plain:
        with open_file(path) as file:
            plain = file.read(2) != b"\x1f\x8b" and b"\r" not in file.read(_BLOCK).replace(b"\r\n", b"")
    source = path if plain else _read_text(path, encoding).encode()
    options: dict[str, Any] = {}
    if not is_older("polars", "2"):  # earlier versions insert them without being asked
        options["missing_columns"] = "insert"
    try:
        frame = pl.read_csv(
            source,
            glob=False,  # or a name such as `ward [1].csv` would be a pattern of other files
            has_header=False,
            separator=separator,
            schema=dict.fromkeys(names, pl.String),
            skip_lines=skipped,
            truncate_ragged_lines=False,
            **options,
        )
    except pl.exceptions.PolarsError:
        return None
    return frame if frame[names[-1]].null_count() == len(frame) else None


def _frame_from_csv_rows(path: Path, rows: Iterable[tuple[int, list[str]]], width: int) -> pl.DataFrame:
    """Build a data frame from rows parsed by Python's `csv`, padding short rows to `width` cells.

    Raises:
        DataError: if a row has too many cells.
    """
    cells = list[list[str]]()
    for line, row in rows:
        if any(cell.strip() for cell in row[width:]):
            raise DataError(
                f"`{path}`: line {line} has {len(row)} cells, but the table has {width} columns",
                "put quotation marks around cells that contain the separator",
            )
        cells.append((row + [""] * width)[:width])
    return pl.DataFrame(cells, schema=dict.fromkeys(map(str, range(width)), pl.String), orient="row")
