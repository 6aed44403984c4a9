"""Tables as text: rows of cells in named columns.

Spreadsheets separate cells by commas, semicolons, tabs or bars, and may quote them. Titles above the table, blank rows,
other orders of columns, further columns and empty cells at the end of a row are ignored. Capitals, blanks and
punctuation in the names of columns make no difference. Unlike `quorate.tasks.columns`, which reads any table as a
whole, this reader streams files of known columns, and refuses a row that is cut short instead of padding it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path

from quorate.core.errors import DataError
from quorate.core.unicode_forms import normalize_text
from quorate.tasks.readers import DAMAGED, require_all_columns
from quorate.tasks.readers.dialect import detect_separator, is_filler, split_line
from quorate.tasks.readers.lines import bad_line, excerpt, read_lines

MISSING = frozenset(["", "?", "-", "nan", "na", "n/a", "null", "none"])
"""How programs write a missing value, in lower case."""
_TITLES = 50  # lines in which the separator and the header are searched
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
    lines = (each for each in read_lines(path) if not is_filler(each[1]))
    top = list(islice(lines, _TITLES))
    if not top:
        return
    separator = detect_separator("".join(f"{text}\n" for _, text in top))
    found = _find_header(top, separator, columns, any_last)
    if found is not None:
        row_of_header, places, width = found
        del top[: row_of_header + 1]
    elif optional:
        width = len(columns)
        places = list(range(width))
        while len(top) > 1 and is_title(split_cells(top[0][1], separator, width)) and width > 1:
            del top[0]
    else:
        raise bad_line(path, top[0][0], f"must be `{header}`, but is {excerpt(top[0][1])}")
    commas = [place for place, name in enumerate(columns) if name in decimals] if separator != "," else []
    has_decimal_commas, ambiguous = separator == ";", None
    for number, text in chain(top, lines):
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


def split_cells(text: str, separator: str, width: int) -> list[str]:
    """Split a line into cells, stripping quotes and whitespace, and dropping empty trailing cells beyond `width`."""
    cells = [cell.strip() for cell in split_line(text, separator)]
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


def is_title(cells: Sequence[str]) -> bool:
    """Return whether a row above a table without a header is a title: a single cell, which has letters."""
    filled = [cell for cell in cells if cell]
    return len(filled) == 1 and any(character.isalpha() for character in filled[0])


def _find_header(
    lines: Sequence[tuple[int, str]], separator: str, columns: Sequence[str], any_last: bool
) -> tuple[int, list[int], int] | None:
    """Return the index of the first line that names all `columns`, their indices in it, and its number of cells."""
    for row, (_, text) in enumerate(lines):
        wanted = [normalize_name(name) for name in columns]
        cells = [normalize_name(cell) for cell in split_cells(text, separator, 0)]
        others = set(cells) - set(wanted[:-1])
        if any_last and len(cells) == len(wanted) and len(others) == 1:
            wanted[-1] = others.pop()
        if all(cells.count(name) == 1 for name in wanted):
            return row, [cells.index(name) for name in wanted], len(cells)
    return None


def normalize_name(name: str) -> str:
    """Return a column's name in lower case and normalized Unicode, without whitespace and punctuation."""
    return re.sub(r"[\W_]", "", normalize_text(name).lower())
