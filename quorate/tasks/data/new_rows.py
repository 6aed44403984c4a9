"""Reads new table rows, with their identifying keys, for prediction by a trained model."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import polars as pl
import torch
from torch import Tensor

from quorate.core.doubts import Doubt, DoubtNote
from quorate.core.errors import DataError
from quorate.tasks.columns import ByName, normalize_name
from quorate.tasks.columns.encoding import as_text
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.tables import read_rows
from quorate.tasks.data import Data
from quorate.tasks.data_gate.column_settings import Kind

_FAR = 10.0  # times the largest value of the training data
_FLAGS = {"true": 1.0, "false": 0.0}


class Decision(NamedTuple):
    """The decision rule of a binary classifier.

    Args:
        event: The index of the positive class.
        threshold: The probability at or above which the positive class is predicted.
    """

    event: int
    threshold: float

    def apply(self, logits: Tensor, classes: Sequence[str]) -> dict[str, list[Any]]:
        """Return the output columns `event_probability` and `decision` for logits (n, 2)."""
        probability, decided = self._compute(logits)
        return {
            "event_probability": [float(f"{each:.6g}") for each in probability.tolist()],
            "decision": [classes[each] for each in decided.tolist()],
        }

    def _compute(self, logits: Tensor) -> tuple[Tensor, Tensor]:
        """Return the probabilities (n,) of the event, and the decided classes (n,)."""
        probability = logits.double().softmax(dim=1)[:, self.event]
        return probability, torch.where(probability >= self.threshold, self.event, 1 - self.event)


class NewRows(NamedTuple):
    """New rows to predict for, encoded as model inputs.

    Args:
        x: (n, ...), the model's inputs.
        y: (n,), the targets, if the table has them.
        key: the name of the column with the keys; "" without any.
        keys: what identifies each row, as it is written in the table.
        classes: the labels as the training data have them, by class; None: classes are numbers.
        is_table: whether the rows come from a table, rather than a file of arrays.
        logits: whether the model's outputs are logits (n, classes), whose softmax gives probabilities; or log odds
            (n,).
        notes: what was assumed or left out.
        decision: the event and its threshold, if the model has two classes.
        names: the headings of the model's outputs, if they have some.
        unread: the position among all inputs, and the key, of each input that can't be read and is not in `x`.
    """

    x: Tensor
    y: Tensor | None = None
    key: str = ""
    keys: Sequence[str] = ()
    classes: Sequence[str] | None = None
    is_table: bool = True
    logits: bool = False
    notes: Sequence[str] = ()
    decision: Decision | None = None
    names: Sequence[str] = ()
    unread: Sequence[tuple[int, str]] = ()

    def decide(self, logits: Tensor) -> dict[str, list[Any]]:
        """Return the columns of `Decision.apply` for the model's outputs (n, ...); none if there is no event."""
        return {} if self.decision is None or self.classes is None else self.decision.apply(logits, self.classes)


def read_new_rows(path: Path, train: Data) -> NewRows:
    """Read new rows for a model that was trained on a data frame, matching the columns by name.

    Raises:
        DataError: if a column is missing, or holds something else than numbers.
    """
    if not train.columns:
        raise DataError(
            f"`{path}` is a table, and this task does not know the names of its inputs' columns",
            "write the inputs with numpy.save, as .npy; or give the task a data frame as its data",
        )
    needed: dict[str, Kind | None] = dict.fromkeys(train.columns)
    rows = read_rows(path.parent, path.name, new_for=path.parent, needed=needed)
    if others := [name for name in needed if _column_as_floats(rows.columns[name]) is None]:
        needed |= dict.fromkeys(others, "number")
        rows = read_rows(path.parent, path.name, new_for=path.parent, needed=needed)  # names a wrong cell
    found = [_column_as_floats(rows.columns[name]) for name in needed]
    x = torch.stack([torch.from_numpy(each.to_numpy().copy()) for each in found if each is not None], dim=1)
    notes = list(rows.notes)
    if not train.absent:
        notes += list_large_columns(x, train.columns, train.x.nan_to_num().abs().amax(0))
    x = x.long() if not train.x.is_floating_point() and bool((x == x.round()).all()) else x
    return NewRows(x, None, *find_key_column(rows.columns, needed), notes=notes)


def find_key_column(columns: ByName[Column], used: Collection[str], usual: str = "") -> tuple[str, list[str]]:
    """Return the name of the column that identifies the rows, and its cells; ("", []) if there is none.

    Args:
        used: the columns that the model uses, which can't be the key.
        usual: the key column of the training data; without it, the first column whose values are all distinct is used.
    """
    inputs = set(map(normalize_name, used))
    others = [each for each in columns.values() if normalize_name(each.name) not in inputs and each.kind != "ignore"]
    for each in others:
        if normalize_name(each.name) == normalize_name(usual) or (not usual and _identifies_rows(each.values)):
            return each.name, as_text(each).fill_null("").to_list()
    return find_key_column(columns, used) if usual else ("", [])


def _identifies_rows(values: pl.Series) -> bool:
    """Return whether all values differ; up to half of the rows may have none."""
    present = values.drop_nulls()
    return present.n_unique() == len(present) >= len(values) / 2


def _column_as_floats(column: Column) -> pl.Series | None:
    """Return a column (n,) as floats, with NaN for missing values and 0/1 for booleans; None if it isn't numeric."""
    values = column.values
    if values.dtype == pl.String:
        values = values.str.to_lowercase().replace_strict(_FLAGS, default=None, return_dtype=pl.Float64)
    is_other = column.kind == "date" or values.null_count() > column.values.null_count()
    return None if is_other else values.fill_null(float("nan"))


def list_large_columns(x: Tensor, columns: Sequence[str], usual: Tensor) -> list[str]:
    """Return a note on each column of x (n, d) that far exceeds the largest absolute values (d,) of the training.

    If most of a column's values do so, it is on another scale, as when only the training data were normalised.
    """
    sizes = x.nan_to_num().abs()
    notes = list[str]()
    for name, column, known in zip(columns, sizes.T, usual.tolist(), strict=False):
        far = int((column > _FAR * known).sum())
        text = f"`{name}` reaches {float(column.max()):g}, but at most {known:.3g} in the training data"
        if known and 2 * far > int(column.count_nonzero()):
            notes.append(DoubtNote.create(Doubt.SCALE, text, "normalise the columns in the same way"))
        elif far:
            notes.append(text)
    return notes
