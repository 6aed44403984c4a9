"""Builds the samples and the records of a table's rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import polars as pl
import torch

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks import Data
from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import Feature, format_value, inputs, original_values
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.order import choose_order
from quorate.tasks.data_gate import get_gate
from quorate.tasks.records import DeferredRecords, Floats, Integers, Records, Schema, Variable
from quorate.tasks.tabular.facts import describe_criteria, split_lists
from quorate.tasks.tabular.people import _read_groups
from quorate.tasks.tabular.selection import Roles, Source, select_rows
from quorate.tasks.tabular.splitting import Part

KEPT_CELLS = 1 << 20
"""The number of cells up to which a table's records keep the predictors in memory; larger tables are re-read on
demand.
"""


def build_schema(features: Sequence[Feature], roles: Roles, event: int | None, threshold: float) -> Schema:
    """Return the columns of a study, which follow from the recipe and the features alone."""
    *predictors, target = (_build_variable(each, roles) for each in features)
    time = Variable(roles.time) if roles.time else None
    entry = Variable(roles.entry) if roles.entry else None
    criteria = describe_criteria(roles.conditions)
    listed = tuple((each.column, format_value(each.values[0])) for each in split_lists(roles.conditions))
    return Schema(
        tuple(predictors), target, event, time, bool(roles.group), threshold, entry, roles._formula, criteria, listed
    )


def _build_variable(feature: Feature, roles: Roles) -> Variable:
    categories = feature.categories if feature.kind == "category" else ()
    given = ByName(roles.categories)
    listed = given[feature.name] if given.has(feature.name) else ()
    order = choose_order(categories, listed, feature.order)
    return Variable(feature.name, categories, feature.center, feature.scale, feature.kind == "date", order)


def build_data(part: Part, features: Sequence[Feature]) -> Data:
    """Return the inputs and targets of some rows, with their owners as keys."""
    columns, rows = part.selection.columns, torch.from_numpy(part.rows)
    data = Data(inputs(columns, features[:-1], rows), part.y, torch.from_numpy(part.selection.owner[part.rows]))
    return data.set_origins(next(iter(columns.values())).origins, rows)


def build_empty_records(predictors: int) -> Records:
    """Return records without rows."""
    numbers = np.zeros(0, dtype=np.int64)
    return Records(np.zeros((0, predictors)), np.zeros(0), np.zeros(0), numbers, numbers)


@dataclass(frozen=True)
class RecordBuilder:
    """Builds the records of rows that were read from some files.

    Args:
        first_person: The offset added to row positions to form person ids, if each row is a different person.
    """

    source: Source
    files: str | Sequence[str]
    roles: Roles
    features: Sequence[Feature]
    first_person: int = 0

    def build(self, part: Part) -> Records:
        """Return the records of some rows."""
        columns, rows = part.selection.columns, part.rows
        target = self._read_target(columns, rows) if part.y.is_floating_point() else part.y.double().numpy()
        time = columns[self.roles.time].values.to_numpy()[rows] if self.roles.time else None
        entry: Floats = np.broadcast_to(np.nan, len(rows))
        if time is not None and self.roles.entry:
            entry = columns[self.roles.entry].values.to_numpy()[rows]
            time = np.where(entry < time, time, np.nan)
        others = (
            target,
            np.broadcast_to(np.nan, len(rows)) if time is None else time,
            self._number_people(part),
            np.arange(len(rows)),
        )
        # A site's gate may be closed by the time that the values are needed.
        if len(part.selection) * len(self.features) <= KEPT_CELLS or get_gate() is not None:
            return Records(self._read_values(columns, rows), *others, entry=entry)
        return DeferredRecords.create(partial(self._read_again, rows, target, len(part.selection)), *others, entry)

    def _number_people(self, part: Part) -> Integers:
        """Return `Records.person`."""
        if part.person is None:
            return part.rows + self.first_person if self.first_person else part.rows
        groups = _read_groups(part.selection, self.roles)
        if groups is None:
            return part.person
        return np.where(groups[part.rows] < 0, -1 - part.person, part.person)

    def _read_target(self, columns: ByName[Column], rows: Integers) -> Floats:
        """Return the target column's original values for the given rows."""
        return original_values(columns[self.features[-1].name], self.features[-1])[rows]

    def _read_values(self, columns: ByName[Column], rows: Integers) -> Floats:
        """Return the predictors of the given rows in their original units, (rows, predictors)."""
        predictors, positions = self.features[:-1], pl.Series(rows)
        what = f"{len(rows):,} rows of {len(predictors):,} predictors"
        limits.require_memory(what, 8 * len(rows) * len(predictors), "list fewer columns in `predictors`")
        values = np.empty((len(predictors), len(rows)))
        for row, feature in zip(values, predictors, strict=True):
            row[:] = original_values(columns[feature.name].take(positions), feature)
            if self.roles._is_grouping(feature.name):  # which must not make a row incomplete
                row[np.isnan(row)] = len(feature.categories)
        return values.T

    def _read_again(self, rows: Integers, target: Floats, length: int) -> Floats:
        """Read the files again, and return the predictors of some rows.

        Raises:
            DataError: If the number of rows or the targets have changed.
        """
        with self.source.reading():
            columns = select_rows(self.source, self.files, replace(self.roles, owner="")).columns
            is_same = len(columns[self.roles.target].values) == length
            if not is_same or not np.array_equal(self._read_target(columns, rows), target):
                raise DataError("the table has changed since the run has read it", "start the run again")
            return self._read_values(columns, rows)
