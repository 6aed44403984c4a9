"""Tells a table's data from its other rows: blank ones, further headers, totals and notes."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Literal

import polars as pl

from quorate.tasks.columns import Cells, Table
from quorate.tasks.columns.earlier_runs import began_before_0_6
from quorate.tasks.columns.layout import is_total
from quorate.tasks.columns.new_rows import is_reading_new_rows
from quorate.tasks.columns.readstat import FORMATS
from quorate.tasks.columns.spellings import fold_spelling
from quorate.tasks.columns.written import looks_like_number
from quorate.tasks.readers.old_reading import is_old_reading

PARQUET = (".parquet", ".pq")
_MOST_FOOTERS = 5
_MOST_HEADERS = 2  # below the first; Qualtrics writes the question and an import id
_SAMPLE = 200  # rows that show what a column holds
_LEAST_NUMBERS = 3  # cells that show a column of numbers
_LEAST_REPEATS = 10  # cells for each different text that show a column of categories

_Evidence = Literal["header", "data", "missing id", "none"]


def find_data_rows(table: Table) -> tuple[pl.Series, list[str]]:
    """Return the indices of the rows with data, and notes on the others. New rows may be blank."""
    columns = list(table.columns.values())
    suffix = table.path.suffix.lower()
    is_typed = suffix in (*FORMATS, *PARQUET)
    is_filled = _mark_filled(columns)
    kept = is_filled.arg_true()
    end = len(table)
    notes = list[str]()
    if not (is_reading_new_rows() and (is_typed or len(columns) == 1)):
        repeated = kept
        for name, each in table.columns.items():
            repeated = repeated.filter(each.text.gather(repeated).cast(pl.String) == name)
        if len(repeated):
            kept = kept.filter(~kept.is_in(repeated.to_list()))
        if suffix not in FORMATS:  # whose rows are all observations, also `Total hip replacement`
            for _ in range(_count_footers(columns, kept)):
                notes.append(f"left out `{_quote_row(columns, kept.tail(1))}` below the table")
                kept = kept.head(-1)
                end = kept[-1] + 1
        if len(repeated):
            notes.append(f"left out {len(repeated)} rows that repeat the header")
    if not is_typed and not began_before_0_6():
        for _ in range(_count_headers(columns, kept)):
            notes.append(f"left out `{_quote_row(columns, kept.head(1))}` below the header, as a further header row")
            kept = kept.slice(1)
    if is_reading_new_rows():
        blank = (~is_filled.head(end)).arg_true()
        if len(blank):
            kept = pl.concat([kept, blank]).sort()
            notes.append(f"{len(blank):,} of {len(kept):,} rows have no values, so their predictions are guesses")
    return kept, notes


def _mark_filled(columns: Sequence[Cells]) -> pl.Series:
    """Return a mask of the rows that are not blank."""
    masks = [each.present() for each in columns]
    if not is_old_reading():  # the cells of a row such as `None,None` may be categories
        markers = [each.markers for each in columns if each.markers is not None]
        masks += [each.str.contains("(?i)^(?:none|nil)$").fill_null(False) for each in markers]
    return pl.select(pl.any_horizontal(*masks)).to_series()


def _list_texts(cells: Cells, rows: pl.Series) -> list[str]:
    """Return some cells of a column, with "" for missing values."""
    cells = cells.take(rows)
    if not is_old_reading():
        cells = cells.with_categories(("None", "none", "NONE"))
    return cells.as_text().fill_null("").to_list()


def _quote_row(columns: Sequence[Cells], row: pl.Series) -> str:
    return " ".join(text for each in columns for text in _list_texts(each, row) if text)[:40]


def _count_footers(columns: Sequence[Cells], rows: pl.Series) -> int:
    """Return how many of the last rows are totals or notes."""
    last = rows.slice(1).tail(_MOST_FOOTERS)
    footers = []
    for row in reversed(list(zip(*(_list_texts(each, last) for each in columns), strict=True))):
        if not is_total(row):
            break
        footers.append(row)
    if is_reading_new_rows():
        # `Average` or `New York` may be values, but not in a column of numbers, dates or ids.
        above = rows.head(len(rows) - len(footers)).tail(_SAMPLE)
        while footers:
            place = next(place for place, text in enumerate(footers[-1]) if text)
            others = list(filter(None, _list_texts(columns[place], above)))
            if others and all(map(_is_number_or_id, others)) and not re.match(r"\S{0,4} ?\d", footers[-1][place]):
                break
            footers.pop()
    return len(footers)


def _is_number_or_id(text: str) -> bool:
    return looks_like_number(text) or (" " not in text and any(map(str.isdigit, text)))


def _count_headers(columns: Sequence[Cells], rows: pl.Series) -> int:
    """Return how many of the first rows are further headers, such as a survey's questions or a row of units.

    No cell of such a row fits its column, and at least two columns show that it is no row of data.
    """
    body = rows.slice(_MOST_HEADERS)
    if len(body) < _LEAST_NUMBERS:
        return 0
    for count in range(_MOST_HEADERS):
        found = list[_Evidence]()
        for cells in columns:
            (text,) = _list_texts(cells, rows.slice(count, 1))
            found.append(_judge_cell(text, cells, body))
            if found[-1] == "data":
                return count
        if found.count("header") + ("missing id" in found) < 2:
            return count
    return _MOST_HEADERS


def _judge_cell(text: str, cells: Cells, body: pl.Series) -> _Evidence:
    """Return what a cell shows about its row, given the indices of the rows below it."""
    if looks_like_number(text):
        return "data"
    sample = _list_texts(cells, body.gather_every(max(1, len(body) // _SAMPLE)))
    others = list(filter(None, sample))
    different = set(others)
    if not text:
        is_key = len(different) == len(sample) > _LEAST_REPEATS and all(map(str.isdigit, different))
        return "missing id" if is_key else "none"
    is_repeated = fold_spelling(text) in map(fold_spelling, different)
    if is_repeated or (cells.text.gather(body).cast(pl.String) == text).any():
        # A survey heads the column of a tick box with the only text that it holds.
        is_tick_box = len(different) <= 1 and len(others) < len(sample)
        return "none" if is_tick_box else "data"
    has_numbers = len(others) >= _LEAST_NUMBERS and all(map(looks_like_number, different))
    has_categories = 0 < _LEAST_REPEATS * len(different) <= len(others)
    return "header" if has_numbers or has_categories else "none"
