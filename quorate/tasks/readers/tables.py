"""Tables as text: rows of cells in named columns.

Spreadsheets separate cells by commas, semicolons, tabs or bars, and may quote them. Titles above the table, blank rows,
other orders of columns, further columns and empty cells at the end of a row are ignored. Capitals, blanks and
punctuation in the names of columns make no difference. Unlike `quorate.tasks.columns`, which reads any table as a
whole, this reader streams files of known columns, and refuses a row that is cut short instead of padding it.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path

from quorate.core.errors import DataError
from quorate.tasks.readers import DAMAGED, require_all_columns
from quorate.tasks.readers.lines import bad_line, excerpt, read_lines

SEPARATORS = ",;\t|"
MISSING = frozenset(["", "?", "-", "nan", "na", "n/a", "null", "none"])
"""How programs write a missing value, in lower case."""
_TITLES = 20  # lines, at most, before the header
_EXPONENT = re.compile(r"(-?\d)(?:[.,](\d+))?[eE]\+?(\d{1,2})", re.ASCII)
_THOUSANDS = re.compile(r"-?\d{1,3}(\.\d{3})+", re.ASCII)


def read_table(
    path: Path,
    columns: Sequence[str],
    *,
    header: str,
    decimals: Collection[str] = (),
    optional: bool = False,
    any_last: bool = False,
) -> Iterator[tuple[int, list[str]]]:
    """Stream the rows of a delimited text file with known columns, finding the header and the separator.

    Args:
        columns: the names of the columns to read, in the order in which their cells are returned.
        header: the expected header line, for error messages.
        decimals: columns in which a comma may be the decimal mark, if commas don't separate the cells.
        optional: whether the header may be missing; the file then has exactly these columns, in this order.
        any_last: whether the last column may have another name, if there are no further columns.

    Yields:
        (number of the line, cells).

    Raises:
        DataError: if the file can't be read, it has no such header, a row has too few or too many cells, or a point may
            separate thousands or decimals.
    """
    require_all_columns(path)
    lines = read_lines(path)
    skipped = list[tuple[int, str]]()
    found: tuple[str, list[int], int] | None = None
    for number, text in lines:
        if not text.strip(f'{SEPARATORS} "') or re.fullmatch(r'"?sep=.?"?[,;\t|]*', text):
            continue
        found = _match_header(text, columns, any_last)
        if found is not None:
            break
        skipped.append((number, text))
        if len(skipped) == _TITLES:
            break
    if found is None and optional and skipped:
        width = len(columns)
        fitting = [each for each in SEPARATORS[1:] if len(split_cells(skipped[-1][1], each, width)) == width]
        separator = fitting[0] if fitting and width > 1 else ","  # between other separators, a comma is a decimal mark
        found = separator, list(range(width)), width
        while len(skipped) > 1 and _is_title(skipped[0][1], separator, width):
            del skipped[0]
    elif found is None:
        if skipped:
            raise bad_line(path, skipped[0][0], f"must be `{header}`, but is {excerpt(skipped[0][1])}")
        return
    else:
        skipped = []
    separator, places, width = found
    commas = [place for place, name in enumerate(columns) if name in decimals] if separator != "," else []
    has_decimal_commas, ambiguous = separator == ";", None
    for number, text in chain(skipped, lines):
        cells = split_cells(text, separator, width)
        if not any(cells):
            continue
        if len(cells) != width:
            raise bad_line(path, number, f"has {len(cells)} columns instead of {width}: {excerpt(text)}")
        row = [cells[place] for place in places]
        for place in commas:
            if "," in row[place]:
                has_decimal_commas, row[place] = True, row[place].replace(",", ".")
            elif _THOUSANDS.fullmatch(row[place]):
                ambiguous = ambiguous or (number, row[place])
        if has_decimal_commas and ambiguous:
            raise DataError(
                f"`{path}`: line {ambiguous[0]} has {excerpt(ambiguous[1])}, whose point may separate thousands or"
                " decimals",
                "save the numbers without separators between thousands, and the table with commas between cells",
            )
        yield number, row


def require_columns(path: Path, columns: Sequence[str]) -> list[str]:
    """Check that a table's header has each of the columns exactly once, and return the names of its other columns.

    Raises:
        DataError: if no line is such a header.
    """
    for _, (_, text) in zip(range(_TITLES), read_lines(path), strict=False):
        if found := _match_header(text, columns, any_last=False):
            separator, places, _ = found
            return [cell for place, cell in enumerate(split_cells(text, separator, 0)) if place not in places]
    raise DataError(f"`{path}` has no header with each of the columns {', '.join(columns)} once", "correct the header")


def split_cells(text: str, separator: str, width: int) -> list[str]:
    """Split a line into cells, stripping quotes and whitespace, and dropping empty trailing cells beyond `width`."""
    cells = [text]
    if '"' not in text:
        cells = text.split(separator)
    else:
        with suppress(csv.Error):
            cells = next(csv.reader([text], delimiter=separator, skipinitialspace=True))
    cells = [cell.strip() for cell in cells]
    while len(cells) > width and not cells[-1]:
        cells.pop()
    return cells


def plain_number(cell: str) -> str:
    """Rewrite a number without its exponent or a trailing `.0`, provided that all its digits are known.

    pandas writes whole numbers as `12.0` if the column has missing values, and spreadsheets some as `1.2E+01`. A number
    with fewer digits than its exponent has been rounded, and is returned as it is.
    """
    if (scientific := _EXPONENT.fullmatch(cell)) and int(scientific[3]) <= len(scientific[2] or ""):
        digits, exponent = scientific[2] or "", int(scientific[3])
        cell = f"{scientific[1]}{digits[:exponent]}.{digits[exponent:] or 0}"
    return re.sub(r"(?<=\d)[.,]0$", "", cell)


def bad_cell(path: Path, number: int, column: str, cell: str, kind: str) -> DataError:
    """Return a `DataError` for a cell that is not the expected kind of number, with a hint on the likely cause.

    Args:
        kind: what the column holds, e.g. "whole number".
    """
    hint = DAMAGED
    if cell.lower() in MISSING or cell.startswith("#"):
        hint = "the value is missing: fill it in, or leave out the row"
    elif _EXPONENT.fullmatch(cell):
        hint = "a spreadsheet has rounded it: show the column as numbers without exponents, and save the table again"
    elif re.fullmatch(r"-?\d{1,3}([.,'\s]\d{3})+([.,]\d+)?", cell):
        hint = "save the numbers without separators between thousands"
    elif re.search(r"[^\W\d]", cell):
        hint = "leave out rows of totals, units and notes"
    return DataError(f"`{path}`: line {number} has {excerpt(cell)} as `{column}`, which is not a {kind}", hint)


def _is_title(text: str, separator: str, width: int) -> bool:
    """Return whether a line above a table without a header is a title: a text in a single cell."""
    cells = [cell for cell in split_cells(text, separator, width) if cell]
    return len(cells) == 1 < width and any(each.isalpha() for each in cells[0])


def _match_header(text: str, columns: Sequence[str], any_last: bool) -> tuple[str, list[int], int] | None:
    """If a line is a header with all `columns`, return (separator, their indices, total number of columns).

    Otherwise the result is None.
    """
    wanted = [normalize_name(name) for name in columns]
    for separator in SEPARATORS:
        cells = [normalize_name(cell) for cell in split_cells(text, separator, 0)]
        if any_last and len(cells) == len(wanted) and len(others := set(cells) - set(wanted[:-1])) == 1:
            wanted = [*wanted[:-1], *others]
        if all(cells.count(name) == 1 for name in wanted):
            return separator, [cells.index(name) for name in wanted], len(cells)
    return None


def normalize_name(name: str) -> str:
    """Return a column's name in lower case, without whitespace and punctuation."""
    return re.sub(r"[\W_]", "", name.lower())
