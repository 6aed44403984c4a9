"""How a run has read its columns, by which new rows are read and checked. It stays in the owner's run folder."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import combinations
from pathlib import Path
from typing import Any

import polars as pl
from pydantic import BaseModel

from quorate.core.log import Problem
from quorate.tasks.columns import ByName
from quorate.tasks.columns.codes import is_singular_and_plural
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.columns.kinds import Column
from quorate.tasks.data_gate.column_settings import ColumnSettings, setting_hint
from quorate.tasks.readers.lines import excerpt

_USUAL_REACH = 10.0  # scales from the center, if the range of the training data is unknown
_MARGIN = 1.5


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

    def compare(self, new: TrainedColumns, names: Iterable[str], site: str) -> Iterator[str]:
        """Yield a note for each named column that has other settings or another unit in a new table."""
        trained = ByName(self.settings)
        given = ByName(new.settings)
        for name in names:
            before = trained[name] if trained.has(name) else ColumnSettings()
            now = given[name] if given.has(name) else ColumnSettings()
            for key in ("factor", "values", "missing", "bounds"):
                was, found_value = (json.dumps(getattr(each, key), ensure_ascii=False) for each in (before, now))
                if getattr(before, key) != getattr(now, key):
                    yield (
                        f"`{name}` is read with {key} = {found_value[:100]}, but had {was[:100]} in the training; this"
                        f" {site} replaces all settings of the training's"
                    )
            orders = [each.notations.get(name, "") for each in (self, new)]
            if all(each.endswith("first") for each in orders) and orders[0] != orders[1]:
                yield f"`{name}` is read as {orders[1]}, but was {orders[0]} in the training"
            known = _find_unit(self._get_unit(name), before, now)
            found = _find_unit(new._get_unit(name), now, before)
            if known and found and not _is_same_unit(known, found):
                setting = setting_hint("factor = ...", name, f"a {site} beside the file")
                yield (
                    f"`{name}` has the unit {excerpt(found)}, but had {excerpt(known)} in the training, and units are"
                    f" not converted; convert the values, or {setting}"
                )

    def _get_unit(self, name: str) -> str:
        units = ByName(self.units)
        return units[name] if units.has(name) else ""


def warn_of_mixed_units(
    parts: Sequence[Column], settings: Sequence[Mapping[str, ColumnSettings]], site: str
) -> list[str]:
    """Return a warning if the files of one table have a column in different units.

    Args:
        parts: The column of each file.
        settings: The settings with which each file was read.
    """
    name = parts[0].name
    readings = list[tuple[str, ColumnSettings]]()
    for column, known in zip(parts, map(ByName, settings), strict=True):
        reading = column._written_unit, known[name] if known.has(name) else ColumnSettings()
        if reading not in readings:
            readings.append(reading)
    for (written, own), (other_written, other) in combinations(readings, 2):
        unit = _find_unit(written, own, other)
        other_unit = _find_unit(other_written, other, own)
        if unit and other_unit and not _is_same_unit(unit, other_unit):
            setting = setting_hint("factor = ...", name, f"a {site} in a folder for the files with one unit")
            text = (
                f"`{name}` has the unit {excerpt(unit)} in one file and {excerpt(other_unit)} in another, and units"
                f" are not converted; convert the values, or {setting}"
            )
            return [Problem(text)]
    return []


def list_written_units(columns: Mapping[str, Column], settings: Mapping[str, ColumnSettings]) -> dict[str, str]:
    """Return the unit that each column's cells name, unless a `factor` converts it."""
    converted = ByName({name: each for name, each in settings.items() if each.factor != 1})
    return {
        name: each._written_unit for name, each in columns.items() if each._written_unit and not converted.has(name)
    }


def _find_unit(written: str, own: ColumnSettings, other: ColumnSettings) -> str:
    """Return a column's unit before a factor that both tables have, and else after its own; "" if it is unknown."""
    if own.factor == 1:
        return written or own.unit or ""
    if own.factor == other.factor:
        return written
    return own.unit or ""


def _is_same_unit(first: str, second: str) -> bool:
    return first.replace("L", "l") == second.replace("L", "l") or is_singular_and_plural({first, second})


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
            what = "far outside the training range" if feature.name in ranges else "far from the training median"
            far = describe_values_outside(columns[feature.name], *find_usual_range(feature, ranges), what)
            notes += far or _describe_dates_beyond_ramps(columns[feature.name], feature)
    return notes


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


def describe_values_outside(column: Column, low: float, high: float, what: str) -> list[str]:
    """Return a note if a column has numbers or dates outside of bounds."""
    if column.values.dtype != pl.Float64:
        return []
    rows = (~column.values.is_between(low, high)).fill_null(False).arg_true()
    if not len(rows):
        return []
    value = "the date" if column.kind == "date" else f"{column.values[rows[0]]:g}"
    count = f"{len(rows):,} of {len(column.values):,} rows"
    return [f"`{column.name}` is {what} in {count}, such as {value} in data row {rows[0] + 1}"]
