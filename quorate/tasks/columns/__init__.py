"""Reads real-world tables (text, workbooks, Parquet, Stata, SPSS and SAS), and infers the type of each column.

`read` returns the cells of a file, without titles and totals. `kinds` infers a column's type from all of its rows. Both
reject ambiguous input, and name the row, the column and the fix. `encoding` converts columns to model inputs.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

import polars as pl
from torch import Tensor

from quorate.core.errors import DataError, suggestion
from quorate.core.library_versions import require_supported
from quorate.tasks.columns.spellings import is_among
from quorate.tasks.columns.variables import Variable
from quorate.tasks.data_gate import get_gate
from quorate.tasks.readers.tables import normalize_name as normalize_name

require_supported("tables", "polars")

MISSING = (
    r"(?i)^(?:|\?|\.|-{1,2}|\u2013|\u2014|nan|nat|null|none|nil|<na>|n/?a|n\. ?a\.|k\. ?a\."
    r"|#(?:n/?a|null!|div/0!|value!|ref!|name\?|num!))$"
)
"""A regular expression for the common ways to write a missing value."""
UNCOMPUTED = "(formula without a value)"
"""The text of a cell whose formula no spreadsheet program has computed."""
_MOST_DAYS = 95_000_000  # from 1970; polars panics when it formats a date that is much further away


class ByName[T](dict[str, T]):
    """A dict of columns whose lookup ignores case, spaces and punctuation: `Age (years)` matches `age_years`."""

    def resolve_name(self, name: str) -> str:
        """Return the column name that matches `name`, spelled as it is in the table.

        Raises:
            DataError: if there is no such column, or several are as similar.
            DataRefused: if a site's rules have withheld it.
        """
        found = self._matching_names(name)
        if not found and (gate := get_gate()) is not None:
            gate.require_column(name)
        if not found and self and all(re.fullmatch(r"column \d+", each) for each in self):
            raise DataError(
                f"the table has no column `{name}`: it has no header, so its columns are called `column 1` and so on",
                "use these names, or begin the file with a row of different names, none of which looks like a number",
            )
        if len(found) != 1:
            what = "several columns like" if found else "no column"
            raise DataError(f"the table has {what} `{name}`", suggestion(name, found or self))
        return found[0]

    def has(self, name: str) -> bool:
        """Return whether exactly one column matches the name."""
        found = self._matching_names(name)
        return len(found) == 1 and bool(found[0])

    def _matching_names(self, name: str) -> list[str]:
        """Return the name itself if it is a key, otherwise all keys that match it after normalization."""
        return (
            [name]
            if super().__contains__(name)
            else [each for each in self if normalize_name(each) == normalize_name(name)]
        )

    def __missing__(self, name: str) -> T:
        """Look up a column by a name that may differ in case, spaces and punctuation."""
        return self[self.resolve_name(name)]


@dataclass(frozen=True)
class Cells:
    """The cells of a column, as a file holds them.

    Args:
        text: (n,), strings, or an Enum of them if many are equal; null where a cell is empty, a number or a date.
        numbers: (n,), the cells that a file stores as numbers; null elsewhere, and None for files of text.
        dates: (n,), the cells that a file stores as dates, in days since 1970; null elsewhere, and None for text files.
        markers: (n,), the original text of cells that matched `MISSING`; null elsewhere, and None if there are none.
    """

    text: pl.Series
    numbers: pl.Series | None = None
    dates: pl.Series | None = None
    markers: pl.Series | None = None

    def __len__(self) -> int:
        return len(self.text)

    def present(self) -> pl.Series:
        """Return a mask (n,) of the cells that are not empty."""
        found = self.text.is_not_null()
        for each in (self.numbers, self.dates):
            found = found if each is None else found | each.is_not_null()
        return found

    def take(self, rows: pl.Series) -> Cells:
        """Return the cells at the given row indices."""
        others = (self.numbers, self.dates, self.markers)
        return Cells(self.text.gather(rows), *(None if each is None else each.gather(rows) for each in others))

    def without(self, missing: pl.Series) -> Cells:
        """Return a copy in which the cells selected by the mask `missing` (n,) are null."""
        others = (self.numbers, self.dates, self.markers)
        text = self.text.clear(len(missing)).zip_with(missing, self.text)  # early polars 1 can't `set` in an Enum
        return Cells(text, *(None if each is None else each.set(missing, None) for each in others))

    def with_categories(self, markers: Collection[str]) -> Cells:
        """Return a copy in which the given missing-value markers, such as "None", are restored as ordinary text."""
        if self.markers is None or not markers:
            return self
        texts = self.markers.set(~is_among(self.markers, markers), None)
        return replace(self, text=self.text.cast(pl.String).fill_null(texts))

    def as_text(self) -> pl.Series:
        """Return all cells as text, (n,), whole numbers without a decimal point."""
        text = self.text.cast(pl.String)
        if self.numbers is not None:
            whole = self.numbers.cast(pl.Int64, strict=False)
            is_whole = (whole.cast(pl.Float64) == self.numbers).fill_null(False)
            shown = self.numbers.cast(pl.String)
            text = text.fill_null(pl.select(pl.when(is_whole).then(whole.cast(pl.String)).otherwise(shown)).to_series())
        if self.dates is not None:
            days = self.dates.clip(-_MOST_DAYS, _MOST_DAYS).floor()  # a cast would round times before 1970 up
            text = text.fill_null(days.cast(pl.Int32, strict=False).cast(pl.Date).cast(pl.String))
        return text


@dataclass(frozen=True)
class Table:
    """The rows of a file below its header, with notes on the assumptions made while reading them.

    Args:
        path: path of the file.
        columns: the cells of each column, by its name in the header.
        place: function from a row index to the row's number in the file, counted from 1 as editors and spreadsheets
            show it.
        point: the decimal mark implied by the file's format; "" if it may be either.
        notes: what was left out or assumed, as sentences without a full stop.
        origins: (n, 1), the origin of each row, when read at a site; see `quorate.tasks.people.origins`.
    """

    path: Path
    columns: ByName[Cells]
    place: Callable[[int], int]
    point: str = ""
    notes: list[str] = field(default_factory=list)
    origins: Tensor | None = None
    _variables: Mapping[str, Variable] = field(default_factory=dict, repr=False)
    _has_gaps: bool = False
    """Whether empty lines between new rows were left out."""

    def __len__(self) -> int:
        return len(next(iter(self.columns.values()))) if self.columns else 0

    def _get_variable(self, name: str) -> Variable:
        """Return what the file declares about a column."""
        return self._variables.get(name) or Variable()
