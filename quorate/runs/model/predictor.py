"""The one path from raw inputs to decisions, for `Run.predict`, `quorate predict` and `quorate serve`."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from quorate.core.doubts import resolve_notes
from quorate.core.errors import DataError
from quorate.runs import final_model
from quorate.runs.model import raw_inputs
from quorate.runs.model.input_files import read_for
from quorate.runs.model.loading import Final
from quorate.tasks import Data
from quorate.tasks.data.new_rows import NewRows, list_large_columns
from quorate.training.gradient import Objective
from quorate.training.metrics.accuracy_probe import resolve_accuracy

Table = dict[str, Sequence[Any]]


def read_inputs(final: Final, given: Any) -> NewRows:
    """Return the model's inputs, with notes on what is unlike the training data; see `Run.predict`.

    Raises:
        DataError: If they are not what the training took.
    """
    if final.task.read_rows is None and not isinstance(next(iter(final.task.test.batches(2)))[0], Tensor):
        raise DataError(
            "this model takes several inputs, which a file of arrays can't hold",
            "leave out the file; call `quorate.load(RUN).model` with them, or export the model with --standalone",
        )
    if isinstance(given, str | os.PathLike):
        return _read_file(final, Path(given))
    if isinstance(given, Tensor | np.ndarray):
        return NewRows(given if isinstance(given, Tensor) else torch.tensor(given), is_table=False)
    if final.task.read_rows is None and not final.task.train.columns:
        raise DataError("this model's task reads no rows of a table, and no images", '{"x": [[0.5, 1.0, ...], ...]}')
    if isinstance(given, bytes):
        return raw_inputs.encode_image(given, lambda path: _read_file(final, path))
    reader = final.preprocessing
    rows = raw_inputs.list_rows(given, None if reader is None else reader.get_text_column())
    suffix = ".parquet" if reader is None else reader.rows_suffix
    return raw_inputs.encode_rows(rows, lambda path: _read_file(final, path), suffix)


def _read_file(final: Final, path: Path) -> NewRows:
    rows = read_for(final.task, path)
    if not rows.is_table:
        return rows
    notes = [*rows.notes, *final.notes]
    if final.task.read_rows is None and final.task.train.absent and final.largest:
        notes += list_large_columns(rows.x, final.task.train.columns or (), torch.tensor(final.largest))
    return rows._replace(notes=resolve_notes(notes))


def predict_rows(final: Final, rows: NewRows) -> final_model.Predictions:
    """Return the outputs and predictions for inputs, and the metrics if their targets are known."""
    output = final_model.outputs(final, rows.x)
    if rows.y is not None and final.task.train.absent:  # how accuracy is counted follows from real targets
        x, y = next(iter(final.task.test.batches(2)))
        labelled = replace(final.task, test=Data(rows.x.to(x.dtype), rows.y.to(y.dtype)))
        metrics = resolve_accuracy(labelled, Objective(final.module, final.task.loss, 0.0)).metrics
        final.module.eval()
        final = final._replace(task=replace(final.task, metrics=metrics))
    return final_model.collect_predictions(final, [(output, rows.y)], keep=True)


def as_table(rows: NewRows, predictions: Sequence[Tensor], outputs: Sequence[Tensor] = ()) -> Table:
    """Return the predictions for a table's rows as columns, preceded by the rows' keys if they have any.

    Args:
        outputs: the model's outputs, as batches of shape (n, ...).
    """
    found: Table = {}
    values = [each.reshape(-1).tolist() for each in predictions]
    if rows.classes is not None and not predictions[0].is_floating_point():
        values = [[rows.classes[value] for value in each] for each in values]
    single = len(values[0]) == 1
    for place, column in enumerate(zip(*values, strict=True)):
        found["prediction" if single else f"prediction_{place + 1}"] = column
    if rows.names:
        found = dict(zip(rows.names, found.values(), strict=True))
    if rows.logits and outputs and outputs[0].dim() == 1:
        found = {"probability": torch.cat(list(outputs)).sigmoid().tolist()}
    elif rows.logits and outputs:
        sure = torch.cat([each.softmax(dim=1).amax(dim=1) for each in outputs])
        found["probability"] = [round(each, 4) for each in sure.tolist()]
        found |= rows.decide(torch.cat(list(outputs)))
    key = f"{rows.key} (key)" if rows.key in found else rows.key
    return align_with_inputs(rows, found, key)


def align_with_inputs(rows: NewRows, columns: Mapping[str, Sequence[Any]], key: str) -> Table:
    """Return columns with None for each input that can't be read, after the rows' keys under the name `key`."""
    table: Table = {key: rows.keys, **columns} if rows.keys else dict(columns)
    if rows.unread:
        for name, column in table.items():
            cells = list(column)
            for place, unread in rows.unread:
                cells.insert(place, unread if name == key else None)
            table[name] = cells
    return table
