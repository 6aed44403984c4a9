"""Predictions of a run of `streamed_clicks` for a file of any size, which is read and written block by block."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
import polars as pl
import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.files import quote_path, write_atomically
from quorate.core.own_inputs import require_expendable
from quorate.runs import final_model
from quorate.runs.report.table_file import as_text_column
from quorate.tasks.clicks import log_loss
from quorate.tasks.streaming.parsing import Samples
from quorate.tasks.streaming.prediction import StreamReader, name_keys

_BINS, _LARGEST_LOG_ODDS = 1 << 18, 16.0  # of the histogram from which the AUC is computed


class RunningMeasures:
    """Accumulates log loss and AUC over any number of rows in fixed memory; log odds within about 0.0001 are ties."""

    def __init__(self) -> None:
        """Create empty accumulators for the log loss, and for the histograms from which the AUC is computed."""
        self.rows, self._loss = 0, 0.0
        self._counts = np.zeros((2, _BINS), np.int64)

    def add(self, log_odds: Tensor, y: Tensor | None) -> None:
        """Add a batch of log odds (n,) and their labels; `y` is None if the labels are unknown."""
        self.rows += len(log_odds)
        if y is not None and not y.isnan().all():
            log_odds = log_odds[~y.isnan()]
            y = y[~y.isnan()]
            self._loss += log_loss(log_odds, y) * len(y)
            bins = ((log_odds.double() / _LARGEST_LOG_ODDS + 1) * _BINS / 2).clamp(0, _BINS - 1).long()
            np.add.at(self._counts, (y.long().numpy(), bins.numpy()), 1)

    def compute(self) -> dict[str, float]:
        """Return the metrics `log_loss` and `auc`; none without labels, and no AUC without both classes."""
        from sklearn.metrics import roc_auc_score

        labels, bins = self._counts.nonzero()
        found = {"log_loss": self._loss / int(self._counts.sum())} if len(labels) else {}
        if 0 < labels.sum() < len(labels):
            found["auc"] = float(roc_auc_score(labels, bins, sample_weight=self._counts[labels, bins]))
        return found


class ClickModel:
    """The trained parameter table of a `streamed_clicks` run, for prediction; its training files are not needed.

    Raises:
        QuorateError: If the run has not finished, or its parameters can't be read.
    """

    def __init__(self, run: Path) -> None:
        """Load and validate the trained parameter table of a finished `streamed_clicks` run."""
        self._final = final_model.load_for_inputs(run)
        reader = self._final.task.read_rows
        assert isinstance(reader, StreamReader)
        self._reader = reader
        if self._final.module.get_buffer("ids")[-1:].tolist() != [2**reader.bits]:  # that of the bias
            path = run / "parameters.safetensors"
            raise DataError(f"`{path}` does not fit the task's table", "was the task changed since the run?")

    def read(self, path: Path) -> Iterator[Samples]:
        """Read a file with the training data's features, and optionally labels, as an iterator of blocks.

        Raises:
            DataError: If it can't be read, lacks a column or, when that is reached, has a row that is not valid.
        """
        return self._reader.read_blocks(path)

    def read_test_data(self, data: Path | None) -> Iterator[Samples]:
        """Return the test rows of the run, from its own data folder unless another is given."""
        test = final_model.load(self._final.run, data).task.test
        return iter([Samples(test.x.numpy(), test.y.numpy(), None)])

    def predict(self, blocks: Iterable[Samples], measures: RunningMeasures) -> Iterator[str]:
        """Yield CSV in pieces: the probability of a click for each row, after its key if the rows have one.

        Raises:
            DataError: If there are no rows.
        """
        for x, y, keys in blocks:
            if not len(x):
                continue
            log_odds = self._final.module(torch.from_numpy(x))
            columns = {} if keys is None else {name_keys(keys): as_text_column(keys)}
            frame = pl.DataFrame(columns | {"probability": pl.Series(log_odds.sigmoid().numpy())})
            yield frame.write_csv(include_header=not measures.rows)
            measures.add(log_odds, None if y is None else torch.from_numpy(y))
        if not measures.rows:
            raise DataError("there are no rows to predict from", "give a file with one row per line")


def write_predictions(path: Path, pieces: Iterable[str]) -> None:
    """Write pieces of CSV to a file, which stays as it was if one of them fails.

    Raises:
        QuorateError: If the file is not a `.csv` file, or can't be written.
    """
    if path.suffix != ".csv":
        raise DataError(
            f"streamed predictions are written as CSV, not to `{path}`", f"--out {quote_path(path.with_suffix('.csv'))}"
        )
    require_expendable(path)
    write_atomically(path, (piece.encode() for piece in pieces))
