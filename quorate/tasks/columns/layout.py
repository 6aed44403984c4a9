"""Finds where a table begins and ends in its file: below titles and a header, above totals and notes."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import chain
from typing import NamedTuple

from quorate.tasks.columns import normalize_name
from quorate.tasks.columns.new_rows import is_reading_new_rows
from quorate.tasks.columns.written import looks_like_number

_YEAR = re.compile(r"(19|20)\d\d")
TOTAL = re.compile(
    r"(total|totals|sum|sums|subtotal|mean|average|median|count|summe|gesamt|gesamtsumme|insgesamt|mittelwert|durchschnitt"
    r"|anzahl|totale|somme|moyenne|totaal|gemiddelde|suma|promedio|media|totalt|summa|medelv\u00e4rde|razem)\b",
    re.IGNORECASE,
)
"""A regular expression for the first word of a summary row, such as "Total"."""


class Header(NamedTuple):
    """The header of a table.

    Args:
        row: index of the header among the rows of the file; -1 if there is none.
        first: index of the first data row.
        names: the name of each column.
    """

    row: int
    first: int
    names: list[str]


Locate = Callable[[Sequence[Sequence[str]], Sequence[str]], Header]
"""A function such as `find_header`."""


def find_header(rows: Sequence[Sequence[str]], names: Sequence[str] = ()) -> Header:
    """Return the header of a table from the first rows of its file.

    It is the first row that has a text in nearly all columns. Rows above it are titles.

    Args:
        rows: the first rows of the file, with whitespace stripped from their cells.
        names: the names of all columns in order, for a file that may have no header; then only a row that has all of
            them counts as the header.
    """
    if names:
        return _named_header(rows, names)
    filled = [sum(map(bool, row)) for row in rows]
    usual = Counter(count for count in filled[len(rows) // 2 :] if count)
    if not usual and is_reading_new_rows():  # most rows are blank
        usual = Counter(filter(None, filled))
    width = max(usual, key=lambda count: (usual[count], count), default=0)
    first = next(
        (place for place, count in enumerate(filled) if count and _is_table_start(rows[place:], count, width)), 0
    )
    body = [row for row in rows[first + 1 :] if any(row)]
    if not width or not _is_header(rows[first], body):
        longest = max(map(len, rows[first:]), default=0)
        return Header(-1, first, [f"column {place + 1}" for place in range(longest if width else 0)])
    given = _collapse_whitespace(rows[first])
    if body and all(len(row) == len(given) + 1 for row in body):  # as R writes tables with names of rows
        given.insert(0, "row")
    return Header(first, first + 1, _make_names_unique(given))


def is_total(row: Sequence[str]) -> bool:
    """Return whether a trailing row is a summary row, such as a total, or a note in a single cell."""
    texts = [cell for cell in row if cell]
    is_note = len(texts) == 1 < len(row) and (" " in texts[0] or not re.search(r"\w", texts[0]))
    return bool(texts) and (TOTAL.match(texts[0]) is not None or is_note)


def is_header_row(row: Sequence[str]) -> bool:
    """Return whether a row can name columns: it holds no numbers other than years."""
    return all(_YEAR.fullmatch(cell) or not looks_like_number(cell) for cell in row if cell)


def name_columns(row: Sequence[str]) -> list[str]:
    """Return unique column names from a header row."""
    return _make_names_unique(_collapse_whitespace(row))


def _named_header(rows: Sequence[Sequence[str]], names: Sequence[str]) -> Header:
    """Find the row that contains all `names`; if there is none, treat the table as headerless with these names."""
    wanted = set(map(normalize_name, names))
    for place, row in enumerate(rows):
        if wanted <= set(map(normalize_name, row)):
            return Header(place, place + 1, name_columns(row))
    filled = [sum(map(bool, row)) for row in rows]
    first = next((place for place, count in enumerate(filled) if count > 1 or count == len(names)), 0)  # below titles
    return Header(-1, first, [*names])


def _collapse_whitespace(row: Sequence[str]) -> list[str]:
    return [" ".join(cell.split()) for cell in row]


def _make_names_unique(given: Sequence[str]) -> list[str]:
    """Return the header's names with duplicates numbered, and blanks replaced by `column N`."""
    names, seen = list[str](), Counter[str]()
    for place, name in enumerate(given):
        copies = seen[name]
        seen[name] += 1
        names.append(f"column {place + 1}" if not name else f"{name} {copies + 1}" if copies else name)
    return names


def _is_table_start(rows: Sequence[Sequence[str]], filled: int, width: int) -> bool:
    """Return whether the table starts at `rows[0]`.

    It does if that row has the usual width, or is a partial header above numbers.
    """
    following = next(filter(any, rows[1:]), ())
    return filled >= width or (
        2 * filled >= width and not any(map(looks_like_number, rows[0])) and any(map(looks_like_number, following))
    )


def _is_header(row: Sequence[str], body: Sequence[Sequence[str]]) -> bool:
    """Return whether a row names columns, instead of being the first of a table without a header."""
    named = [cell for cell in row if cell]
    numbers = [place for place, cell in enumerate(row) if cell and looks_like_number(cell)]
    if not numbers:
        return len(set(named)) == len(named) or any(map(looks_like_number, chain.from_iterable(body)))
    below = [each[place] for each in body for place in numbers if place < len(each) and each[place]]
    return all(_YEAR.fullmatch(row[place]) for place in numbers) and not all(map(_YEAR.fullmatch, below))
