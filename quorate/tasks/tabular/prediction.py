"""Reads new rows for prediction by a trained model of the task `table`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.log import Notice
from quorate.tasks.columns import ByName, normalize_name
from quorate.tasks.columns.common_units import convert_columns
from quorate.tasks.columns.conditions import apply_conditions
from quorate.tasks.columns.derived import locate_derived
from quorate.tasks.columns.encoding import Feature, inputs, list_surprises, targets
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.tables import Rows, find_trained_mapping, read_rows
from quorate.tasks.columns.trained import TrainedColumns, list_far_values
from quorate.tasks.data.new_rows import Decision, NewRows, find_key_column
from quorate.tasks.data.preprocessing import Preprocessing
from quorate.tasks.data_gate.column_settings import ColumnSettings, Kind
from quorate.tasks.readers.old_reading import is_old_reading
from quorate.tasks.tabular.selection import Roles, Source


@dataclass(frozen=True)
class TableReader(Preprocessing):
    """Reads the rows of a file for which a trained model predicts.

    Args:
        file: The files on which the model was trained.
        decision: The event and its threshold; None unless the target has two classes, and for old runs.
        remarks: What holds for all predictions of the model.
    """

    source: Source
    features: Sequence[Feature]
    file: str | Sequence[str]
    roles: Roles
    decision: Decision | None
    remarks: Sequence[str] = ()
    _trained: TrainedColumns | None = field(default=None, kw_only=True)
    _ranges: Mapping[str, Any] = field(default_factory=dict, kw_only=True)

    def __call__(self, path: Path) -> NewRows:
        """Read a table of new rows, and encode the rows as inputs of the trained model, with notes for the user."""
        read = self._open(path)
        with self.source.reading():
            found = encode_new_rows(read, self.features, self.roles, self._ranges)
            notes = [*found.notes, *self._note_rows_outside_conditions(read), *map(Notice, self.remarks)]
        return self.describe_outputs(found._replace(notes=notes))

    def _open(self, path: Path) -> Callable[..., Rows]:
        """Return a function that reads a table of new rows, given the argument `needed` of `read_rows`."""
        source = self.source
        return partial(
            read_rows,
            path.parent,
            path.name,
            source.sheet,
            source.encoding,
            source.site,
            new_for=source.data or path.parent,
            trained_on=self.file if source.data else (),
            keeps_codes=not source.is_old,
            _trained=self._trained,
        )

    def describe_inputs(self) -> list[str]:
        """Name the columns."""
        names = ", ".join(each.name for each in self.features[:-1])
        return [f"It predicts {self.features[-1].name} from {names}.", *self.remarks]

    def describe_outputs(self, rows: NewRows) -> NewRows:
        """Add the classes and the decision rule."""
        classes = self.features[-1].categories or None
        return rows._replace(classes=classes, logits=classes is not None, decision=self.decision)

    def name_inputs(self) -> Sequence[str]:
        """Return the column of each input."""
        return [each.name for each in self.features[:-1] for _ in range(each.width)]

    def _get_settings(self) -> Mapping[str, ColumnSettings]:
        """Return the entries of the training table's `site.toml`."""
        if self._trained is not None:
            return self._trained.settings
        if self.source.data is None:
            return {}
        return find_trained_mapping(self.source.data, self.file, self.source.site).settings

    def _note_rows_outside_conditions(self, read: Callable[..., Rows]) -> list[str]:
        """Return a note if new rows violate the `rows` conditions of the training.

        Only the conditions on columns that the new rows have are checked.
        """
        conditions = [
            each for each in self.roles.conditions if normalize_name(each.column) != normalize_name(self.roles.target)
        ]
        if self.roles._planned is not None:  # new rows need no value in the plan's other columns
            conditions = [each for each in conditions if each.column in self.roles._planned.plan.rows]
        if not conditions:
            return []
        kinds: dict[str, Kind] = {
            normalize_name(each.name): each.kind for each in self.features if each.kind != "category"
        }
        try:
            columns = read(needed={each.column: kinds.get(normalize_name(each.column)) for each in conditions}).columns
            mask, _ = apply_conditions(columns, tuple(each for each in conditions if columns.has(each.column)))
        except DataError as error:
            return [f"the conditions of `rows` were not checked: {error.problem}"]
        outside = len(mask) - int(mask.sum())
        text = f"{outside:,} of {len(mask):,} rows don't meet the conditions of `rows`, on which the model was trained"
        return [text] if outside else []

    def find_limited_inputs(self) -> Tensor:
        """Return a mask (inputs,) of the inputs that are limited to the range from -3 to 3."""
        masks = []
        for feature in self.features[:-1]:
            mask = torch.ones(feature.width, dtype=torch.bool)
            mask[0] = feature.limited
            mask[locate_derived(feature).tail] = False
            masks.append(mask)
        return torch.cat(masks)


def encode_new_rows(
    read: Callable[..., Rows],
    features: Sequence[Feature],
    roles: Roles | None = None,
    _ranges: Mapping[str, Any] | None = None,
) -> NewRows:
    """Return the inputs of new rows, with their keys, and their targets if all have one.

    Args:
        read: A function that reads the rows, given the argument `needed` of `read_rows`.
        roles: The columns that the recipe names. Its `group` column is the rows' key, and its `time` column never is.
    """
    needed: dict[str, Kind | None] = {each.name: each.kind for each in features}
    for each in features if is_old_reading() else features[-1:]:  # classes may be numbers, in any of their forms
        needed[each.name] = None if each.kind == "category" else each.kind
    try:
        rows = read(needed=needed)
    except DataError:  # maybe what is to be predicted is filled with something else
        rows = read(needed={each.name: needed[each.name] for each in features[:-1]})
    units = {each.name: each.unit for each in features[:-1]}
    rows = replace(rows, columns=convert_columns(rows.columns, units, "in the training"))
    y, notes = None, [*rows.notes, *list_surprises(rows.columns, features[:-1])]
    notes += list_far_values(rows.columns, features[:-1], _ranges or {})
    with suppress(DataError):  # most files with new rows have no targets
        outcome = convert_columns(rows.columns, {features[-1].name: features[-1].unit}, "in the training")
        y, known = targets(outcome, features[-1])
        y = y if len(known) == len(rows) else None
        if 0 < len(known) < len(rows):
            notes.append(Notice(f"no metrics: only {len(known):,} of {len(rows):,} rows have `{features[-1].name}`"))
    classes, x = features[-1].categories or None, inputs(rows.columns, features[:-1])
    keys = find_key_column(rows.columns, needed) if roles is None else _find_keys(rows.columns, list(needed), roles)
    return NewRows(x, y, *keys, classes, logits=classes is not None, notes=notes)


def _find_keys(columns: ByName[Column], used: list[str], roles: Roles) -> tuple[str, list[str]]:
    """Return the name and values of the column that identifies new rows, preferring the recipe's `group`."""
    others = filter(None, (roles.time, roles.entry))
    return find_key_column(columns, [*used, *others, *(each.column for each in roles.conditions)], roles.group)
