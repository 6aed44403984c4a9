"""Infers the kind of each table column from all of its cells, unless the user's settings declare it.

Nothing is guessed that could ruin a result. If a column is ambiguous, or a few of its cells don't fit, an error names
the row, the cell and the setting to write.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

import polars as pl
from torch import Tensor

from quorate.core.errors import DataError
from quorate.tasks.columns import UNCOMPUTED, ByName, Cells, Table
from quorate.tasks.columns.amounts import describe_amounts, has_many_amounts
from quorate.tasks.columns.bounds import is_measured, list_bounds, replace_bounds, suggest_settings
from quorate.tasks.columns.codes import has_codes, has_labelled_codes, is_singular_and_plural
from quorate.tasks.columns.conversions import convert_numbers, is_convertible
from quorate.tasks.columns.earlier_runs import began_before_0_5, began_before_0_6, began_before_0_8, began_before_0_10
from quorate.tasks.columns.new_rows import is_reading_new_rows
from quorate.tasks.columns.order import read_declared_order
from quorate.tasks.columns.spellings import is_among, is_category, merge_spellings, normalize_cell, normalize_cells
from quorate.tasks.columns.value_labels import apply_labels, format_labels
from quorate.tasks.columns.variables import join_first, summarize_notes
from quorate.tasks.columns.written import FIRST_YEAR, mostly_numbers, read_dates, read_numbers
from quorate.tasks.common.split_options import get_split_options
from quorate.tasks.data_gate.column_settings import ColumnSettings, Kind, suggest_values_setting
from quorate.tasks.readers.lines import excerpt
from quorate.tasks.readers.old_reading import is_old_reading

MOST_STRAYS = 0.25
"""The largest fraction of unparsable cells for which a column still counts as numbers or dates with mistakes."""
FEW = 20
"""The number of distinct texts up to which a column is always categorical."""
_EMPTY = "empty"
_SERIAL_DATES = (
    "if the numbers are a spreadsheet's serial dates, such as 44701, give their cells a date format, and save the file"
    " again"
)
_LEAST_FILLED = 0.9  # share of the rows that have an identifier
_YEARS = 300  # in a table with a row for each year, at most
_FIRST = 1000  # rows that show a file's decimal mark
_KEY = re.compile(r"(?i:^|[\W_])(?i:id|key|nr|no|uuid|number|nummer|index)$|[a-z](ID|Id|Nr|No)$")


@dataclass(frozen=True)
class Column:
    """A column whose kind is known and whose cells have all been parsed.

    Args:
        name: the column's name as shared by all sites.
        values: (n,), null where a value is missing: Float64 of numbers, and of dates in days since 1970; else strings.
        unit: the unit of the numbers.
        note: a remark on what was assumed, without a full stop.
        origins: (n, 1), the origin of each row, when read at a site; see `quorate.tasks.people.origins`.
        markers: (n,), the cells that look like a missing value, whether or not they were read as one; see `Cells`.
        exact: whether the owner declared the kind: for categories, `a` and `A` then stay distinct; for numbers, a
            target with few distinct integers is then a count rather than classes.
        is_quantity: whether the whole table has shown that these numbers are no classes, whichever rows are selected.
    """

    name: str
    kind: Kind
    values: pl.Series
    unit: str = ""
    note: str = ""
    origins: Tensor | None = field(default=None, repr=False, compare=False)
    markers: pl.Series | None = field(default=None, repr=False, compare=False)
    exact: bool = False
    is_quantity: bool = False
    _written_unit: str = field(default="", repr=False, compare=False)
    """The unit of the numbers before `_factor`, if the cells name one."""
    _factor: float = field(default=1.0, repr=False, compare=False)
    _value_unit: str = field(default="", repr=False, compare=False)
    """The unit of `values`; "" if neither the cells nor the settings state it."""
    _notation: str = field(default="", repr=False, compare=False)
    """The order of dates; or the decimal mark, followed by the thousands separator if the cells have one."""
    _labels: str = field(default="", repr=False, compare=False)
    """The file's variable label and first value labels, for its owner."""
    _assumptions: tuple[str, ...] = field(default=(), repr=False, compare=False)
    """Notes on labels, formats and bounds, which the notes of the table summarize."""
    _order: tuple[str, ...] = field(default=(), repr=False, compare=False)
    """The order of the categories that the file or its settings declare."""
    _amounts: str = field(default="", repr=False, compare=False)
    """What was assumed about a unit or a notation, if the kind was inferred."""

    @property
    def is_empty(self) -> bool:
        """Whether the column is ignored only because no row has a value."""
        return self.kind == "ignore" and self.note == _EMPTY

    def with_categories(self, names: Collection[str]) -> Column:
        """Return a copy in which a missing-value marker such as `None` is a category if and only if it is in `names`.

        So the categories of a model decide for new rows and for each site, whatever other values these have.
        """
        if self.markers is None or is_old_reading():
            return self
        # `Na` is not `NA`, but `None` is `none`.
        words = {normalize_cell(name).lower() for name in names} & {"none", "nil", "null"}
        is_named = is_among(self.markers, names) | is_among(self.markers.str.to_lowercase(), words)
        if self.values.dtype != pl.String and not is_named.any():
            return self
        text = (
            Cells(self.markers.clear(len(is_named)), self.values).as_text()
            if self.values.dtype != pl.String
            else self.values
        )
        text = text.set(self.markers.is_not_null(), None).fill_null(self.markers.set(~is_named, None))
        kind = "category" if is_named.any() else self.kind
        return replace(self, kind=kind, values=text)

    def take(self, rows: pl.Series) -> Column:
        """Return the column restricted to the given row indices."""
        origins = None if self.origins is None else self.origins[rows.cast(pl.Int64).to_torch()]
        markers = None if self.markers is None else self.markers.gather(rows)
        return replace(self, values=self.values.gather(rows), origins=origins, markers=markers)


def parse_columns(
    table: Table, settings: Mapping[str, ColumnSettings], where: str, _notations: Mapping[str, str] | None = None
) -> ByName[Column]:
    """Infer each column's kind and parse its cells; return the columns by their shared names.

    What was assumed about labels, formats and bounds is added to the table's notes.

    Args:
        settings: column settings by shared name; the kinds of all other columns are inferred from their cells.
        where: name of the settings file, for error hints.

    Raises:
        DataError: if a described column is missing, or a cell can mean two things or doesn't fit its column.
    """
    named = dict[str, str]()
    for name, each in settings.items():
        named[table.columns.resolve_name(each.source or name)] = name
    usual = _decimal_mark(table)
    trained = ByName(_notations or {})
    found = ByName[Column]()
    for source, cells in table.columns.items():
        name = named.get(source, source)
        if source not in named and name in settings:  # its owner takes another column for this one
            continue
        one = _Reader(
            table,
            source,
            name,
            settings.get(name, ColumnSettings()),
            usual,
            where,
            trained[name] if trained.has(name) else "",
        )
        found[name] = one.read(cells)
    table.notes.extend(summarize_notes({name: each._assumptions for name, each in found.items()}))
    amounts = [f"`{name}` ({each._amounts})" for name, each in found.items() if each._amounts]
    if amounts and not is_reading_new_rows():
        table.notes.append(f"read amounts as numbers: {join_first(amounts)}")
    return found


def _decimal_mark(table: Table) -> str:
    """Return the decimal mark on which all unambiguous columns agree; else ""."""
    marks = set[str]()
    for cells in table.columns.values():
        text = normalize_cells(cells.text.head(_FIRST).drop_nulls().cast(pl.String))
        if text.str.contains(r"\d[.,]\d").any():
            found = read_numbers(text)
            if found.unclear is None and not found.values.null_count():
                marks.add(found.point)
    return marks.pop() if len(marks) == 1 else ""


@dataclass(frozen=True)
class _Reader:
    """Parses one column of a table according to its settings.

    Args:
        source: the column's name in the file.
        usual: the decimal mark of the file's other columns; "" if it isn't known.
    """

    table: Table
    source: str
    name: str
    settings: ColumnSettings
    usual: str
    where: str
    trained: str = ""
    """The column's notation in a model's training data, which decides where new cells are ambiguous."""

    def read(self, cells: Cells) -> Column:
        """Apply the missing-value settings to the cells, and parse them into a `Column`.

        Raises:
            DataError: if a cell can mean two things, or doesn't fit.
        """
        if self.settings.kind not in ("ignore", "key"):
            self._require_computed(cells)
        if self.settings.missing:
            given = normalize_cells(pl.Series(self.settings.missing, dtype=pl.String))
            text = normalize_cells(cells.as_text())
            missing = text.is_in(given.to_list())
            is_old = is_old_reading() or get_split_options().is_old
            if self.settings.kind not in ("key", "text") and not is_old:
                missing |= _strip_zero_decimals(text).is_in(_strip_zero_decimals(given).to_list())
            if cells.numbers is not None:  # whose last zeros are not known
                missing |= cells.numbers.is_in(read_numbers(given, ".").values.drop_nulls().to_list())
            missing = missing.fill_null(False)
            if cells.markers is not None:
                missing |= is_among(cells.markers, self.settings.missing)
            cells = cells.without(missing)
        if cells.markers is not None:
            listed = [*self.settings.not_missing, *(() if is_old_reading() else self.settings.values)]
            markers = cells.markers.set(is_among(cells.markers, listed), None)
            cells = replace(cells.with_categories(listed), markers=markers)
        return replace(self._parse_with_metadata(cells), markers=cells.markers)

    def _parse_with_metadata(self, cells: Cells) -> Column:
        """Apply the file's value labels and the setting `bounds`, and parse the cells."""
        variable = self.table._get_variable(self.source)
        notes = list(variable.notes)
        has_labels = False
        if variable.labels and self.settings.kind != "ignore":
            cells, has_labels, assumed = apply_labels(cells, variable.labels, self.settings, self._cell_error)
            notes += assumed
        if self.settings.bounds and (bounds := list_bounds(_normalize(cells))):
            cells = replace_bounds(_normalize(cells), bounds, self.settings.bounds)
            notes.append(f"replaced bounds by numbers, as `bounds` in {self.where} says")
        if has_labels and self.settings.kind is None:
            column = self._parse_texts(cells, exact=True)
        else:
            column = self._parse_by_kind(cells)
            is_inferred_text = self.settings.kind is None and column.values.dtype == pl.String
            if is_inferred_text and has_many_amounts(column.values, FEW):
                notes.append(
                    "amounts are NOT read as numbers, since their units differ or some cells are no single number;"
                    f' write one number in one unit in each cell (kind = "number" in {self.where} shows a wrong one)'
                )
        if self.settings.kind in ("ignore", "key"):
            notes = []
        labels = "; ".join(filter(None, (variable.title, format_labels(variable.labels))))
        order = read_declared_order(variable, self.settings.values)
        return replace(column, _labels=labels, _assumptions=tuple(notes), _order=order)

    def _refuse_bounds(self, cells: Cells, asked: bool) -> None:
        """Refuse a cell such as `>90` among numbers; `asked` means that the settings declare numbers."""
        if not asked and (self.settings.values or began_before_0_5()):
            return
        bounds = list_bounds(cells)
        if bounds and (asked or is_measured(cells, bounds, FEW)):
            row = cells.text.cast(pl.String).index_of(bounds[0]) or 0
            raise self._cell_error(row, bounds[0], "is not a number, but a bound", suggest_settings(bounds[0]))

    def _refuse_serial_dates(self, cells: Cells, asked: Kind | None) -> None:
        """Refuse plain numbers among dates. A workbook counts days from 1900 or from 1904, so neither is assumed."""
        if cells.numbers is None or not cells.numbers.is_not_null().any() or began_before_0_8():
            return
        if asked != "date" and (cells.dates is None or not cells.dates.is_not_null().any()):
            return
        row = int(cells.numbers.is_not_null().arg_true()[0])
        cell = cells.as_text()[row]
        raise DataError(
            f"`{self.table.path}`: row {self.table.place(row)} has the number {excerpt(cell)} as `{self.source}`,"
            " which holds dates; a spreadsheet stores a date as such a serial number if its cell has no date format",
            "give all cells of the column one format in the spreadsheet, and save it again; or "
            + self._setting_hint(f"missing = [{cell!r}]"),
        )

    def _require_computed(self, cells: Cells) -> None:
        """Refuse a column of a workbook in which a formula has no stored value."""
        if cells.dates is not None and cells.numbers is not None:
            rows = (cells.text.cast(pl.String) == UNCOMPUTED).fill_null(False).arg_true()
            if len(rows):
                raise DataError(
                    f"`{self.table.path}`: row {self.table.place(int(rows[0]))} has a formula without a stored value as"
                    f" `{self.source}`: the program that wrote the file computes no formulas",
                    "open the workbook in a spreadsheet program, recalculate and save it; or "
                    + self._setting_hint('kind = "ignore"'),
                )

    def _parse_by_kind(self, cells: Cells) -> Column:
        """Parse the cells as the declared kind or, without one, as the first that fits: numbers, dates, texts."""
        asked = self.settings.kind
        if asked is None and self.settings.bounds and cells.present().any():
            asked = "number"
        if self.settings.values:
            cells = Cells(self._map_values(cells.as_text()))
        text = cells.text
        if asked == "ignore" or not cells.present().any():
            return self._make_column("ignore", text.cast(pl.String), "" if asked else _EMPTY)
        if asked == "category" and not is_old_reading():
            return self._parse_categories(cells, exact=True)
        if asked in ("category", "text", "key"):
            return self._make_column(asked, cells.as_text())
        self._refuse_serial_dates(cells, asked)
        normal = _normalize(cells)  # categories, keys and texts keep their spelling, by which recipes name them
        if asked != "date" and (numbers := self._parse_numbers(normal, asked == "number")) is not None:
            return numbers
        if asked != "number" and (dates := self._parse_dates(normal, asked == "date")) is not None:
            return dates
        return self._parse_texts(cells)

    def _make_column(self, kind: Kind, values: pl.Series, note: str = "", unit: str = "") -> Column:
        """Build the `Column` from parsed values; a unit in the settings overrides `unit`."""
        # Not under the column's name: polars would take one like `^a$` for a pattern.
        return Column(self.name, kind, values.alias("values"), self.settings.unit or unit, note, _written_unit=unit)

    def _map_values(self, text: pl.Series) -> pl.Series:
        """Translate this file's spellings to the shared values, using the column's `values` setting.

        Raises:
            DataError: for a spelling that is not listed.
        """
        meant = {key: str(value) for key, value in self.settings.values.items()}
        listed = pl.Series([*meant.values(), *meant], dtype=pl.String)
        if len(others := text.filter(~text.is_in(listed.to_list())).unique()):  # such as `1.0` for `1`
            plain = dict(zip(_strip_zero_decimals(normalize_cells(listed)), listed.replace(meant), strict=True))
            pairs = zip(others, _strip_zero_decimals(normalize_cells(others)), strict=True)
            meant |= {other: plain[number] for other, number in pairs if number in plain}
        unknown = ~text.is_in([*meant, *meant.values()])
        if unknown.any():
            row = int(unknown.fill_null(False).arg_true()[0])
            raise self._cell_error(row, text[row], "is not listed", f'values = {{{excerpt(text[row])[1:-1]} = "..."}}')
        return text.replace(meant)

    def _parse_numbers(self, cells: Cells, asked: bool) -> Column | None:
        """Parse the cells as numbers; None if they aren't numeric.

        `asked` means that the settings declare this kind.
        """
        text, stored = cells.text, cells.numbers
        if text.null_count() == len(text):
            without = stored is None or not stored.is_not_null().any()
            return None if without or stored is None else self._make_number_or_key_column(stored, cells, "", "", asked)
        self._refuse_bounds(cells, asked)
        if not asked and stored is None and not mostly_numbers(text):
            return None
        if not asked and not is_old_reading() and has_labelled_codes(text if stored is None else cells.as_text()):
            return None
        found = read_numbers(text, self.settings.decimal or "")
        note = ""
        if found.unclear is not None:
            was_seen = any(mark in found.unclear for mark in self.trained if mark in ".,")
            usual = self.usual or (self.trained[0] if was_seen else self.table.point)
            if not usual:
                raise DataError(
                    f"`{self.table.path}`: {excerpt(found.unclear)} in column `{self.source}` can be two numbers",
                    self._setting_hint('decimal = "," or decimal = "."'),
                )
            found, note = read_numbers(text, usual), f"decimal mark `{usual}`, as in the rest of the file"
        values = found.values if stored is None else found.values.fill_null(stored)
        strays = (cells.present() & values.is_null()).arg_true()
        present = int(cells.present().sum())
        if not asked and (len(strays) > MOST_STRAYS * present or has_codes(text, FEW)):
            return None
        if len(strays):
            if not asked and text.n_unique() <= FEW < present // 5:  # codes such as 1, 2 and 2a
                return None
            row = int(strays[0])
            cell = cells.take(strays.head(1)).as_text()[0]
            few = text.drop_nulls().unique().sort().head(3).to_list()
            meant = suggest_values_setting(few, ("0", "1"))  # Ja and Nein where others have 1 and 0
            raise self._cell_error(
                row, cell, "is not a number", f'missing = [{cell!r}], or kind = "category"' if "..." in meant else meant
            )
        if len(found.units) > 1:
            units = " and ".join(f"`{unit}`" if unit else "none" for unit in found.units[:3])
            if not asked and bool(text.cast(pl.String).str.contains(r"\d\p{L}").any()):
                return None  # codes such as 12A
            if not asked and any(re.match(r":\d", unit) for unit in found.units):
                return None  # titres such as 1:40, and times of day
            if not is_singular_and_plural(found.units):
                raise DataError(
                    f"`{self.table.path}`: column `{self.source}` has numbers with several units: {units}",
                    "convert them to one unit in the file, or " + self._setting_hint('kind = "category"'),
                )
        column = self._make_number_or_key_column(values, cells, max(found.units, key=len, default=""), note, asked)
        amounts = "" if asked else describe_amounts(text, column._written_unit)
        return replace(column, _notation=_find_marks(text, found.point), _amounts=amounts)

    def _make_number_or_key_column(self, values: pl.Series, cells: Cells, unit: str, note: str, asked: bool) -> Column:
        """Return a numeric column scaled by the `factor` setting, or a key column if the values are row identifiers."""
        if not asked and not began_before_0_5() and values.is_infinite().any():
            row = int(values.is_infinite().arg_true()[0])
            cell = cells.as_text()[row]
            raise self._cell_error(row, cell, "is not a finite number", f"missing = [{cell!r}]")
        if not asked and not unit and len(values) > FEW and _is_row_identifier(values, self.name):
            return self._make_column("key", cells.as_text(), "all are different")
        factor, declared = self.settings.factor, self.settings.unit or ""
        has_factor = "factor" in self.settings.model_fields_set
        if unit and declared and factor == 1 and not began_before_0_10() and is_convertible(unit, declared):
            values = convert_numbers(values, unit, declared)
            unit = declared
        column = self._make_column("number", values * factor, note, unit)
        return replace(column, exact=asked, _factor=factor, _value_unit=declared if has_factor else unit or declared)

    def _parse_dates(self, cells: Cells, asked: bool) -> Column | None:
        """Parse the cells as dates; None if they aren't dates. `asked` means that the settings declare this kind."""
        found = read_dates(cells.text, self.settings.date or "", self.settings.first_year or FIRST_YEAR)
        has_order = cells.text.drop_nulls().head(_FIRST).cast(pl.String).str.contains(r"^\d\d?[/-]\d").any()
        if has_order and self.trained.endswith("first") and not self.settings.date:
            as_trained = read_dates(cells.text, self.trained, self.settings.first_year or FIRST_YEAR)
            is_short = bool(found.short_years) or self.trained != "year first"
            if is_short and as_trained.values.null_count() <= found.values.null_count():
                found = as_trained
        if found.may_begin_with_year is not None and not is_old_reading():
            raise DataError(
                f"`{self.table.path}`: {excerpt(found.may_begin_with_year)} in column `{self.source}` may begin"
                " with its year",
                self._setting_hint('date = "year first", or date = "day first", or kind = "category"'),
            )
        values = found.values if cells.dates is None else found.values.fill_null(cells.dates)
        strays = (cells.present() & values.is_null()).arg_true()
        if not asked and len(strays) > MOST_STRAYS * int(cells.present().sum()):
            return None
        if len(strays):
            cell = cells.take(strays.head(1)).as_text()[0]
            raise self._cell_error(int(strays[0]), cell, "is not a date", f"missing = [{cell!r}]")
        if found.unclear is not None:
            raise DataError(
                f"`{self.table.path}`: {excerpt(found.unclear)} in column `{self.source}` can be two dates",
                self._setting_hint('date = "day first" or date = "month first"'),
            )
        note = found.order if found.values.null_count() < len(values) else ""
        if years := found.short_years:
            is_split = years[0] <= FIRST_YEAR + 2 and years[-1] >= FIRST_YEAR + 97
            if is_split and self.settings.first_year is None and not is_old_reading():
                raise DataError(
                    f"`{self.table.path}`: column `{self.source}` has years of two digits that would be"
                    f" {years[0]} and {years[-1]}",
                    self._setting_hint("first_year = 1920, or the earliest year that is meant,"),
                )
            note += f"; years of two digits are {years[0]} to {years[-1]}"
        return replace(self._make_column("date", values, note), _notation=found.order if has_order else "")

    def _parse_texts(self, cells: Cells, exact: bool = False) -> Column:
        """Parse text cells as categories, or as free text or keys if most of them are distinct."""
        text = cells.text if cells.numbers is None and cells.dates is None else cells.as_text()
        names = text.drop_nulls().unique().cast(pl.String)
        if len(names) > max(FEW, (len(text) - text.null_count()) // 2):
            long = names.str.contains(r"\s\S+\s").mean()
            kind: Kind = "text" if float(long or 0) > 0.5 else "key"  # type: ignore[arg-type]
            return self._make_column(kind, text.cast(pl.String), "nearly all are different")
        return self._parse_categories(cells, exact)

    def _parse_categories(self, cells: Cells, exact: bool) -> Column:
        """Parse the cells as categories, merging equivalent spellings.

        Markers like `None` are kept if they are categories.
        """
        notes = list[str]()
        if cells.markers is not None and not self.settings.values and not is_old_reading():
            others = cells.as_text().drop_nulls().unique().to_list()
            if words := sorted(each for each in cells.markers.drop_nulls().unique() if is_category(each, others)):
                cells, shown = cells.with_categories(words), ", ".join(f"`{each}`" for each in words)
                notes.append(f"read {shown} as a category, unless {self.where} has missing = {json.dumps(words)}")
        text, merged = merge_spellings(cells.as_text(), exact)
        return replace(self._make_column("category", text, "; ".join(filter(None, [*notes, merged]))), exact=exact)

    def _setting_hint(self, setting: str) -> str:
        """Return a hint that tells the user to write `setting` in this column's section of the settings file."""
        name = self.name if re.fullmatch(r"[\w-]+", self.name, re.ASCII) else f'"{self.name}"'
        return f"write {setting} below [columns.{name}] in {self.where}"

    def _cell_error(self, row: int, cell: str, wrong: str, setting: str) -> DataError:
        """Return a `DataError` that names an invalid cell and its row, with the setting that would fix it."""
        place = self.table.place(row)
        return DataError(
            f"`{self.table.path}`: row {place} has {excerpt(cell)} as `{self.source}`, which {wrong}",
            self._setting_hint(setting),
        )


def _normalize(cells: Cells) -> Cells:
    """Return the cells in which numbers and dates are looked for."""
    return replace(cells, text=normalize_cells(cells.text))


def _find_marks(text: pl.Series, point: str) -> str:
    """Return the decimal mark and any thousands separator of numbers; "" if they have neither."""
    texts = text.cast(pl.String)
    separator = "." if point == "," else ","
    if texts.str.contains(separator, literal=True).any():
        return point + separator
    return point if texts.str.contains(point, literal=True).any() else ""


def _strip_zero_decimals(text: pl.Series) -> pl.Series:
    """Strip zero decimals from integers such as `63.0`; `1.000` is kept, because it may mean a thousand."""
    return text.str.replace(r"^(-?\d+)[.,](?:00?|0000+)$", "$1")


def _is_row_identifier(values: pl.Series, name: str) -> bool:
    """Return whether the values are distinct integers that either count up by one or have a key-like column name."""
    known = values.drop_nulls()
    if len(known) < len(values) and (began_before_0_6() or len(known) < _LEAST_FILLED * len(values)):
        return False
    if bool((known != known.floor()).any()) or known.n_unique() < len(known):
        return False
    can_count = known[0] in (0, 1) or len(known) > _YEARS  # else they may be a series of years
    counts_rows = can_count and len(known) == len(values) and bool((known.diff().drop_nulls() == 1).all())
    return counts_rows or _KEY.search(name) is not None
