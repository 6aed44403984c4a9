"""Detects delimited files that end within a row, as after an interrupted download or on a full disk.

A cut within the last cell of a row can't be told from a complete file without a final line break, unless it divides a
quotation or a character.
"""

from __future__ import annotations

import codecs
import csv
import io
from collections.abc import Iterable
from itertools import chain
from pathlib import Path

from quorate.core.errors import DataError
from quorate.tasks.columns.earlier_runs import began_before_0_5
from quorate.tasks.columns.layout import is_total
from quorate.tasks.readers import open_content, open_file
from quorate.tasks.readers.dialect import split_rows
from quorate.tasks.readers.lines import find_unicode_form, open_text

_BLOCK = 1 << 20  # bytes
_END = "\ud800"  # a line that is appended to the file; no decoded text has it


def require_complete(path: Path, encoding: str, separator: str, width: int, skipped: int) -> None:
    """Raise `DataError` if a file has no final line break, and its last row is incomplete.

    Args:
        encoding: The file's encoding; "" if it is not known.
        width: The number of columns.
        skipped: The number of rows above the first row of data.
    """
    if began_before_0_5() or _ends_with_line_break(path):
        return
    with open_content(path) as file:
        encoding = encoding or find_unicode_form(file.read(4))
    last = _read_last_line(path, encoding)
    if not last or _is_full_row(last, separator, width):
        return
    with open_text(path, encoding, "replace") as text:
        _require_last_row(path, text, separator, width, skipped)


def _ends_with_line_break(path: Path) -> bool:
    """Return whether a file is not compressed, and its last byte ends a line."""
    with open_file(path) as file:
        if file.read(2) in (b"", b"\x1f\x8b"):
            return False
        file.seek(-1, io.SEEK_END)
        return file.read(1) in b"\r\n"


def _read_last_line(path: Path, encoding: str) -> str:
    """Return the text after the last line break; raise `DataError` if the file ends within a character."""
    decoder = codecs.getincrementaldecoder(encoding)("replace")
    last = ""
    is_ascii = is_valid = True
    with open_content(path) as file:
        while block := file.read(_BLOCK):
            text = last + decoder.decode(block)
            is_ascii &= text.isascii()
            is_valid &= "\ufffd" not in text
            last = text[max(text.rfind("\n"), text.rfind("\r")) + 1 :]
    # Without other letters of UTF-8, the last byte may be a whole letter of Windows-1252.
    if decoder.decode(b"", final=True) and is_valid and not is_ascii:
        raise _truncation_error(path, "it ends within a character")
    return last


def _is_full_row(line: str, separator: str, width: int) -> bool:
    """Return whether a line has a cell for each column, and closes its quotations."""
    try:
        return len(next(split_rows([line], separator, strict=True))) >= width
    except csv.Error:
        return False


def _require_last_row(path: Path, lines: Iterable[str], separator: str, width: int, skipped: int) -> None:
    """Raise if the last row leaves a quotation open, or is shorter than all others and is no total or note."""
    reader = split_rows(chain(lines, [_END]), separator)
    fewest = width  # some programs leave out the empty cells at the end of each row
    longest_phrase = 0
    is_short = False
    line = 0
    for number, row in enumerate(reader):
        if row == [_END]:
            break
        if row and row[-1].endswith(_END):
            raise _truncation_error(path, f"it ends within a quotation, in the row that begins in line {line + 1}")
        line = reader.line_num
        is_short = False
        if number < skipped or not any(row):
            continue
        if len(row) < fewest and not _is_remark(row, longest_phrase):
            is_short = True
            fewest = len(row)
        elif len(row) > 1 and " " in row[0]:
            longest_phrase = max(longest_phrase, len(row[0]))
    if is_short:
        raise _truncation_error(path, f"it ends within line {line}, after {fewest} of {width} cells")


def _is_remark(row: list[str], longest_phrase: int) -> bool:
    """Return whether a short row is a total or a note, rather than the start of a name or a time in the first column.

    Args:
        longest_phrase: The length of the longest cell with a blank in the first column.
    """
    cells = [cell.strip() for cell in row]
    if not any(cells[1:]) and " " in cells[0] and len(cells[0]) <= longest_phrase:
        return False
    return not any(cells) or is_total([*cells, ""])


def _truncation_error(path: Path, reason: str) -> DataError:
    return DataError(
        f"`{path}` is truncated: {reason}",
        "copy or export the file again; if no rows are missing, complete its last row and end it with a line break",
    )
