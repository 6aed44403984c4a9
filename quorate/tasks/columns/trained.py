"""How a run has read its columns, by which new rows are read and checked. It stays in the owner's run folder."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import polars as pl
from pydantic import BaseModel

from quorate.core.doubts import Doubt, DoubtNote
from quorate.core.errors import DataError
from quorate.core.log import Notice
from quorate.tasks.columns import ByName
from quorate.tasks.columns.common_units import convert_column, suggest_conversion
from quorate.tasks.columns.conversions import is_same_unit
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.missing_codes import is_customary_code
from quorate.tasks.data_gate.column_settings import ColumnSettings, setting_hint, toml_key
from quorate.tasks.readers.lines import excerpt

_USUAL_REACH = 10.0  # scales from the center, if the range of the training data is unknown
_MARGIN = 1.5
_SHIFT = 2.0  # scales between two medians, from which on the values outside are no tail of the same distribution
_INHERITED = (
    "values",
    "missing",
    "not_missing",
    "bounds",
    "first_year",
)  # say what cells mean, not how they are written


class TrainedColumns(BaseModel):
    """The reading of a training table.

    Args:
        folder: The data folder at that time. New files within it get the settings of their parent folders, too.
        settings: The entries of its `site.toml` files.
        units: The units that the cells have named.
        notations: The orders of dates, and the marks in numbers.
    """

    folder: str = ""
    settings: dict[str, ColumnSettings] = {}
    units: dict[str, str] = {}
    notations: dict[str, str] = {}

    @classmethod
    def describe(cls, data: Path, settings: Mapping[str, ColumnSettings], columns: Iterable[Column]) -> TrainedColumns:
        """Return the reading of some columns."""
        columns = list(columns)
        notations = {each.name: each._notation for each in columns if each._notation}
        units = {each.name: each._written_unit for each in columns if each._written_unit}
        return cls(folder=os.path.abspath(data), settings=dict(settings), units=units, notations=notations)

    def to_json(self) -> dict[str, Any]:
        """Return the value that a run stores."""
        return self.model_dump(mode="json", by_alias=True, exclude_defaults=True)

    def complete(
        self, given: Mapping[str, ColumnSettings], names: Iterable[str], site: str
    ) -> dict[str, ColumnSettings]:
        """Return the settings of a file beside new rows, with those of the training that it does not state.

        Args:
            names: The columns that the model needs.

        Raises:
            DataError: If the new rows may or may not need a conversion of the training's table.
        """
        trained = ByName(self.settings)
        found = ByName(given)
        for name in filter(trained.has, names):
            before = trained[name]
            now = found[name] if found.has(name) else ColumnSettings()
            _require_decision(name, before, now, site)
            inherited = {key: getattr(before, key) for key in _INHERITED if key not in now.model_fields_set}
            found[found.resolve_name(name) if found.has(name) else name] = now.model_copy(update=inherited)
        return dict(found)

    def convert(self, column: Column, site: str) -> Column:
        """Return a column of new rows in the unit of the training.

        Raises:
            DataError: If the conversion is unknown.
        """
        settings = ByName(self.settings)
        before = settings[column.name] if settings.has(column.name) else ColumnSettings()
        written = self._get_unit(column.name)
        where = f"a {site} beside the file"
        if before.factor == 1:
            return convert_column(column, written or before.unit or "", "in the training", where)
        if before.factor != column._factor:
            return convert_column(column, before.unit or "", "in the training", where)
        if not written or not column._written_unit or is_same_unit(written, column._written_unit):
            return column
        # The factor is meant for the unit that the training's cells had.
        cells = replace(column, values=column.values / before.factor, _value_unit=column._written_unit)
        return replace(column, values=convert_column(cells, written, "in the training", where).values * before.factor)

    def compare(self, new: TrainedColumns, names: Iterable[str]) -> Iterator[str]:
        """Yield a note for each named column whose dates have another order in a new table."""
        for name in names:
            orders = [each.notations.get(name, "") for each in (self, new)]
            if all(each.endswith("first") for each in orders) and orders[0] != orders[1]:
                yield Notice(f"`{name}` is read as {orders[1]}, but was {orders[0]} in the training")

    def require_same_units(self, new: TrainedColumns, names: Iterable[str], site: str) -> None:
        """Raise `DataError` if the cells of a named column have another unit in a new table, and no other factor."""
        for name in names:
            known, found = self._get_unit(name), new._get_unit(name)
            if known and found and not is_same_unit(known, found) and self._get_factor(name) == new._get_factor(name):
                raise DataError(
                    f"`{name}` has the unit {excerpt(found)}, but {excerpt(known)} in the training",
                    suggest_conversion(name, found, known, site),
                )

    def _get_unit(self, name: str) -> str:
        units = ByName(self.units)
        return units[name] if units.has(name) else ""

    def _get_factor(self, name: str) -> float:
        settings = ByName(self.settings)
        return settings[name].factor if settings.has(name) else 1.0


def _require_decision(name: str, before: ColumnSettings, now: ColumnSettings, site: str) -> None:
    """Refuse settings that don't say whether new rows are like the training's table, or already converted."""
    shared = {str(each) for each in before.values.values()}
    if before.factor != 1 and "factor" not in now.model_fields_set and not (before.unit and now.unit):
        key, same, none = "factor", f"{before.factor!r}", "1"
    elif "values" not in now.model_fields_set and any(str(before.values.get(each, each)) != each for each in shared):
        pairs = (f"{toml_key(code)} = {json.dumps(meant)}" for code, meant in before.values.items())
        key, same, none = "values", f"{{{', '.join(pairs)}}}", "{}"
    else:
        return
    raise DataError(
        f"the training read `{name}` with {key} = {same}, and the {site} beside the new rows has no `{key}` for it",
        setting_hint(f"{key} = {same}", name, f"that {site}") + f"; or {key} = {none} if the rows need no conversion",
    )


def measure_ranges(columns: ByName[Column], features: Iterable[Feature]) -> dict[str, tuple[float, float]]:
    """Return bounds of the numeric columns, at a power of two of scales from the center, so that none is a row's."""
    ranges = {}
    for feature in features:
        if feature.kind == "category":
            continue
        values = columns[feature.name].values.cast(pl.Float64)
        values = values.filter(values.is_finite())
        if len(values):
            scaled = (values.to_numpy() - feature.center) / feature.scale
            below, above = (2 ** math.ceil(math.log2(max(each, 1.0))) for each in (-scaled.min(), scaled.max()))
            ranges[feature.name] = (feature.center - below * feature.scale, feature.center + above * feature.scale)
    return ranges


def list_far_values(columns: ByName[Column], features: Iterable[Feature], ranges: Mapping[str, Any]) -> list[str]:
    """Return a note for each numeric column with values far from those of the training."""
    notes = []
    for feature in features:
        if feature.kind != "category":
            is_range = feature.name in ranges
            what = "far outside the training range" if is_range else "far from the training median"
            column = columns[feature.name]
            far = describe_values_outside(
                column, *find_usual_range(feature, ranges), what, is_range, is_range and _is_shifted(column, feature)
            )
            notes += far or _describe_dates_beyond_ramps(columns[feature.name], feature)
    return notes


def _is_shifted(column: Column, feature: Feature) -> bool:
    """Return whether the median of new numbers is far from that of the training."""
    has_median = column.values.dtype == pl.Float64 and column.values.count() > 2  # that of two values is their mean
    median = column.values.median() if has_median else None
    return isinstance(median, float) and abs(median - feature.center) > _SHIFT * feature.scale


def _describe_dates_beyond_ramps(column: Column, feature: Feature) -> list[str]:
    """Return a note on dates well beyond the outer knots, where the ramps that carry a trend are constant."""
    if feature.kind != "date" or not feature.knots:
        return []
    first = feature.center + feature.scale * feature.knots[0]
    last = feature.center + feature.scale * feature.knots[-1]
    margin = (last - first) / 10
    what = "outside the main period of the training, whose trend the model does not continue,"
    return describe_values_outside(column, first - margin, last + margin, what)


def find_usual_range(feature: Feature, ranges: Mapping[str, Any]) -> tuple[float, float]:
    """Return the bounds beyond which a value is pointed out."""
    if feature.name not in ranges:
        distance = max(_USUAL_REACH, (feature.reach or 0) / 2) * feature.scale
        return feature.center - distance, feature.center + distance
    low, high = (feature.center + _MARGIN * (each - feature.center) for each in ranges[feature.name])
    return low, high


def describe_values_outside(
    column: Column, low: float, high: float, what: str, is_range: bool = True, is_shifted: bool = False
) -> list[str]:
    """Return a note if a column has numbers or dates outside of bounds.

    Later dates and the tail of a distribution are to be expected. The note is a doubt if most numbers are outside or
    shifted, as with another unit, or if a number outside looks like a code for "missing".

    Args:
        is_range: Whether the bounds enclose the training's values. Otherwise, one value outside may be a usual one.
        is_shifted: Whether the column's median is far from that of the training.
    """
    if column.values.dtype != pl.Float64:
        return []
    rows = (~column.values.is_between(low, high)).fill_null(False).arg_true()
    if not len(rows):
        return []
    value = "the date" if column.kind == "date" else f"{column.values[rows[0]]:g}"
    count = f"{len(rows):,} of {len(column.values):,} rows"
    text = f"`{column.name}` is {what} in {count}, such as {value} in data row {rows[0] + 1}"
    is_single = column.values.gather(rows).n_unique() == 1
    is_most = 2 * len(rows) > column.values.count()
    is_unit = is_shifted or (is_most and (is_range or not is_single))
    is_code = is_range and is_single and (len(rows) > 1 or is_customary_code(column.values[rows[0]]))
    if column.kind == "date" or not (is_unit or is_code):
        return [text]
    settings = "factor = ... for another unit, or missing = [...] for a code,"
    return [DoubtNote.create(Doubt.SCALE, text, setting_hint(settings, column.name, "a site.toml beside the rows"))]
