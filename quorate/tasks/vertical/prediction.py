"""The encodings of all parties, as their runs store them, and new rows with the columns of all."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor

from quorate.tasks.columns import ByName, normalize_name
from quorate.tasks.columns.earlier_runs import began_before_0_6, began_before_0_8, began_before_0_10
from quorate.tasks.columns.encoding import as_text, lookup_indices
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.tables import Rows
from quorate.tasks.columns.trained import TrainedColumns, describe_values_outside
from quorate.tasks.common.signature import ENCODING
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from quorate.tasks.data.new_rows import NewRows, find_key_column
from quorate.tasks.data.preprocessing import Preprocessing
from quorate.tasks.readers.lines import excerpt
from quorate.tasks.readers.old_reading import is_old_reading, use_old_reading
from quorate.tasks.vertical import PartyData
from quorate.tasks.vertical.binned import BinnedColumns
from quorate.tasks.vertical.encoding import LINEAR_INPUTS, Encoding


class PartyPlaceholders(PartyData):
    """Made-up rows in place of the parties' tables."""

    absent: ClassVar[bool] = True


@dataclass
class PartyEncodings:
    """What the parties derive from their tables; a process knows those that it has read.

    Args:
        has_only_bins: Whether the run began with version 0.9 or earlier, whose model has no regression.
    """

    columns: dict[str, dict[str, Encoding]] = field(default_factory=dict)
    readings: dict[str, TrainedColumns] = field(default_factory=dict)
    labels: list[str] = field(default_factory=list)
    has_only_bins: bool = field(default_factory=began_before_0_10)

    def to_json(self) -> dict[str, Any]:
        """Return the task's fitted values."""
        encoding: dict[str, Any] = {"labels": self.labels} if self.labels else {}
        for party, own in self.columns.items():
            encoding[f"columns of {party}"] = [
                [name, asdict(each) | {"edges": None if each.edges is None else each.edges.tolist()}]
                for name, each in own.items()
            ]
        return {ENCODING: encoding, "parties": {party: each.to_json() for party, each in self.readings.items()}}

    @classmethod
    def from_json(cls, fitted: Mapping[str, Any]) -> PartyEncodings:
        """Return the encodings that a run has stored."""
        found = cls(labels=list(fitted.get(ENCODING, {}).get("labels", ())))
        for party, reading in fitted.get("parties", {}).items():
            found.readings[party] = TrainedColumns.model_validate(reading)
            found.columns[party] = {}
            for name, each in fitted[ENCODING][f"columns of {party}"]:
                edges = None if each["edges"] is None else torch.tensor(each["edges"], dtype=torch.float64)
                found.columns[party][name] = Encoding(**each | {"edges": edges})
                found.has_only_bins |= "levels" not in each
        return found

    def count_inputs(self, bins: int) -> int:
        """Return the number of the model's inputs for one column."""
        return bins if self.has_only_bins else bins + LINEAR_INPUTS

    def join_readings(self, first: str) -> TrainedColumns:
        """Return the reading of a table with all columns; each has the settings of its own party."""
        joined = self.readings[first].model_copy(deep=True)
        for party, reading in self.readings.items():
            own = set(map(normalize_name, self.columns[party]))
            joined.settings |= {name: each for name, each in reading.settings.items() if normalize_name(name) in own}
            joined.units |= reading.units
            joined.notations |= reading.notations
        return joined

    def encode(self, party: str, columns: ByName[Column], rows: int, bins: int) -> BinnedColumns:
        """Encode one party's columns as the model's inputs."""
        own = self.columns[party]
        binned = BinnedColumns.from_columns([encoding(columns[name]) for name, encoding in own.items()], rows, bins)
        if self.has_only_bins or not own:
            return binned
        linear = [encoding.encode_linear(columns[name]) for name, encoding in own.items()]
        return replace(binned, linear=torch.stack(linear, dim=1))

    def find_classes(self, column: Column) -> Tensor:
        """Return the classes (n,) of the rows; -1 for a missing or unknown label."""
        numbers = {label: place for place, label in enumerate(self.labels)}
        places = lookup_indices(as_text(column.with_categories(self.labels)), numbers, -1)
        return torch.from_numpy(places.fill_null(-1).to_numpy().copy())


@dataclass(frozen=True)
class PartyReader(Preprocessing):
    """Reads the columns of all parties from one table.

    Args:
        complete_encodings: Returns the encodings, after reading the tables of the parties that they lack.
        read: Reads a file, given `needed` and `_trained` of `read_rows`.
    """

    parties: Mapping[str, Sequence[str]]
    label: str
    key: str | None
    bins: int
    complete_encodings: Callable[[], PartyEncodings]
    read: Callable[..., Rows]
    old_reading: bool = field(default_factory=is_old_reading)
    before_0_6: bool = field(default_factory=began_before_0_6)
    before_0_8: bool = field(default_factory=began_before_0_8)
    before_0_10: bool = field(default_factory=began_before_0_10)

    def __call__(self, path: Path) -> NewRows:
        """Encode new rows as those of the training data."""
        known = self.complete_encodings()
        encodings = [pair for party in self.parties for pair in known.columns[party].items()]
        options = SplitOptions(before_0_6=self.before_0_6, before_0_8=self.before_0_8, before_0_10=self.before_0_10)
        with use_old_reading(self.old_reading), use_split_options(options):
            needed = {name: each.kind_of_new_rows for name, each in encodings}
            trained = known.join_readings(next(iter(self.parties)))
            rows = self.read(path.parent, path.name, needed=needed, _trained=trained)
            x = torch.cat([known.encode(party, rows.columns, len(rows), self.bins)[:] for party in self.parties], 1)
            y = known.find_classes(rows.columns[self.label]) if rows.columns.has(self.label) else None
            notes = [note for name, each in encodings for note in _list_surprises(rows.columns[name], each)]
        if y is not None and bool((y < 0).any()):
            y = None
        keys = ("", []) if self.key is None else find_key_column(rows.columns, [*needed, self.label], self.key)
        return NewRows(x, y, *keys, known.labels, logits=True, notes=[*rows.notes, *notes])

    def describe_inputs(self) -> list[str]:
        """Name the columns."""
        names = ", ".join(name for own in self.parties.values() for name in own)
        width = self.complete_encodings().count_inputs(self.bins)
        return [f"The columns {names}, each encoded as {width} numbers by the bins in the run's model.json."]

    def describe_outputs(self, rows: NewRows) -> NewRows:
        """Add the labels."""
        return rows._replace(classes=self.complete_encodings().labels, logits=True)

    def name_inputs(self) -> Sequence[str]:
        """Return the column of each input."""
        width = self.complete_encodings().count_inputs(self.bins)
        return [name for own in self.parties.values() for name in own for _ in range(width)]


def _list_surprises(column: Column, encoding: Encoding) -> Iterator[str]:
    """Yield notes on unknown categories, and on numbers far outside the bins."""
    if encoding.edges is not None:
        low, high = encoding.edges[[0, -1]].tolist()
        margin = (high - low) / 2
        yield from describe_values_outside(column, low - margin, high + margin, "far outside the training range")
    elif encoding.others is None:
        unknown = as_text(column).filter((encoding(column)[0] < 0).numpy()).drop_nulls()
        if len(unknown):
            count = f"{len(unknown):,} of {len(column.values):,} rows"
            yield f"`{column.name}`: unknown categories in {count}, such as {excerpt(unknown[0])}"
