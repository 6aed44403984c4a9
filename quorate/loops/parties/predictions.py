"""The metrics that `quorate.pool_metrics` computes from the predictions for all parties' held-out rows."""

from __future__ import annotations

from collections.abc import Sequence
from math import nan
from numbers import Integral
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.loops.parties.binned import UNIT, Rows, to_keys
from quorate.programs.rounds.messages import MOST_CLASSES, Form, MetricKind


def read_column(name: str, values: Any, length: int | None = None) -> Tensor:
    """Return one number for each row (n,), in float64 and in host memory."""
    if isinstance(values, Tensor):
        column = values.detach().to("cpu").double()
    else:
        try:
            column = torch.from_numpy(np.array(values, dtype=np.float64))
        except (TypeError, ValueError):
            raise QuorateError(
                f"`{name}` must be numbers, got {values!r:.60}", "a tensor, an array or a list"
            ) from None
    if column.dim() == 2 and column.shape[1] == 1:
        column = column[:, 0]
    if column.dim() != 1:
        raise QuorateError(
            f"`{name}` must have one number for each row, but has the shape {tuple(column.shape)}",
            "choose one class, as by `logits.softmax(1)[:, 1]`, or the predicted one by `logits.argmax(1)`",
        )
    if length is not None and len(column) != length:
        raise QuorateError(f"`{name}` has {len(column):,} rows, but the first argument has {length:,}")
    return column


def _read_classes(name: str, values: Any, classes: int, length: int | None = None) -> Tensor:
    column = read_column(name, values, length)
    wrong = column[(column != column.round()) | (column < 0) | (column >= classes)]
    if len(wrong):
        hint = f"compare with the positive class, as in `{name} == 2`" if classes == 2 else "raise `classes`"
        raise QuorateError(f"`{name}` must be whole numbers from 0 to {classes - 1}, got {float(wrong[0]):g}", hint)
    return column.long()


def _read_size(name: str, size: Any) -> int:
    if not isinstance(size, Integral) or not 2 <= int(size) <= MOST_CLASSES:
        raise QuorateError(f"`{name}` must be a whole number from 2 to {MOST_CLASSES}, got {size!r:.60}")
    return int(size)


class Predictions:
    """A party's labels and predictions for one metric."""

    def __init__(
        self, kind: MetricKind, columns: Sequence[Tensor], is_nan: Tensor | None = None, size: int = 2
    ) -> None:
        self._is_nan = torch.zeros_like(columns[0], dtype=torch.bool) if is_nan is None else is_nan
        self._rows = Rows(Form("", kind, size), torch.stack(list(columns)), bool(self._is_nan.any()))
        self._details: Sequence[float] = ()

    def __len__(self) -> int:
        return self._rows.columns.shape[1]

    def _name_rows(self, name: str) -> Rows:
        return self._rows._replace(form=self._rows.form._replace(name=name))

    def _view_details(self, *shape: int) -> Tensor:
        """Return the details of the last result; NaN if there is none."""
        if not self._details:
            return torch.full(shape, nan, dtype=torch.float64, device="cpu")
        return torch.tensor(self._details, dtype=torch.float64, device="cpu").view(shape)


class _Ranking(Predictions):
    @property
    def max_error(self) -> float:
        """The most by which binning can have moved the result of `pool_metrics`; NaN if there is none."""
        return float(self._view_details(1))


class Auc(_Ranking):
    """The area under the ROC curve of all parties' held-out rows, as a metric for `pool_metrics`.

    The result is that of `sklearn.metrics.roc_auc_score`, except that scores within one of 256 bins count as equal.
    The bins follow the quantiles of all parties' scores. A party's rows may all have the same class. With `privacy`,
    there are 18 fixed bins instead, which suit probabilities and logits.

    Args:
        labels: 1 for each positive row, and 0 for each negative one.
        scores: Numbers of any scale that are higher for positive rows, such as probabilities or logits.

    Example:
        >>> quorate.pool_metrics(auc=quorate.Auc([0, 0, 1, 1], [0.1, 0.4, 0.35, 0.8]), samples=4)
        {'auc': 0.75}
    """

    def __init__(self, labels: Any, scores: Any) -> None:
        labels = _read_classes("labels", labels, 2)
        scores = read_column("scores", scores, len(labels))
        super().__init__("auc", [labels, to_keys(scores)], scores.isnan())


class CIndex(_Ranking):
    """Harrell's concordance index of all parties' held-out rows, as a metric for `pool_metrics`.

    It is the share of the comparable pairs of rows in which the row with the earlier event has the higher risk. The
    result is that of `lifelines.utils.concordance_index(times, -risks, events)`, except that times within one of 256
    bins count as equal, and so do risks within one of 128. Pairs of rows from different parties count, too.
    With `privacy`, the risks have the fixed bins of `Auc`, and the times have 8 bins between their `bounds`.

    Args:
        times: That of each row's event, or that at which it was censored.
        events: 1 for each row with an event, and 0 for each censored one.
        risks: Numbers of any scale that are higher for earlier events, such as the outputs of a Cox model.

    Example:
        >>> quorate.pool_metrics(c_index=quorate.CIndex([2, 5, 9], [1, 0, 1], [0.3, 0.1, 0.7]), samples=3)
        {'c_index': 0.5}
    """

    def __init__(self, times: Any, events: Any, risks: Any) -> None:
        times = read_column("times", times)
        if times.isnan().any():
            raise QuorateError("`times` has a missing value", "leave out the rows without a time")
        events = _read_classes("events", events, 2, len(times))
        risks = read_column("risks", risks, len(times))
        super().__init__("c_index", [events, to_keys(times), to_keys(risks)], risks.isnan())


class ConfusionMatrix(Predictions):
    """The confusion matrix of all parties' held-out rows. `pool_metrics` returns the accuracy, and sets `matrix`.

    Args:
        labels: The number of each row's true class.
        predictions: The number of each row's predicted class.
        classes: The number of classes of all parties together, at most 100.

    Example:
        >>> confusion = quorate.ConfusionMatrix([0, 1, 1, 1], [0, 1, 0, 1], classes=2)
        >>> quorate.pool_metrics(accuracy=confusion, samples=4)
        {'accuracy': 0.75}
        >>> confusion.matrix.tolist()
        [[1.0, 0.0], [1.0, 2.0]]
    """

    def __init__(self, labels: Any, predictions: Any, *, classes: int) -> None:
        classes = _read_size("classes", classes)
        labels = _read_classes("labels", labels, classes)
        predictions = _read_classes("predictions", predictions, classes, len(labels))
        super().__init__("confusion", [labels, predictions], size=classes)

    @property
    def matrix(self) -> Tensor:
        """The counts, with a row for each true class and a column for each predicted one; NaN without a result."""
        classes = self._rows.form.size
        return self._view_details(classes, classes)


class CalibrationCurve(NamedTuple):
    """For each bin: its number of rows, their mean probability, and their share of positives; NaN if it is empty."""

    rows: Tensor
    predicted: Tensor
    observed: Tensor


class Calibration(Predictions):
    """The calibration of all parties' held-out rows. `pool_metrics` returns its expected error, and sets `curve`.

    The curve is that of scikit-learn's `calibration_curve` with uniform bins, also empty ones. The error is the mean
    distance between a bin's mean probability and its share of positives, weighted by its rows.

    Args:
        labels: 1 for each positive row, and 0 for each negative one.
        probabilities: The predicted probability that each row is positive.
        bins: The number of equally wide bins, at most 100.

    Example:
        >>> calibration = quorate.Calibration([0, 1, 1, 1], [0.25, 0.25, 0.75, 0.75], bins=2)
        >>> quorate.pool_metrics(calibration_error=calibration, samples=4)
        {'calibration_error': 0.25}
        >>> calibration.curve.observed.tolist()
        [0.5, 1.0]
    """

    def __init__(self, labels: Any, probabilities: Any, *, bins: int = 10) -> None:
        bins = _read_size("bins", bins)
        labels = _read_classes("labels", labels, 2)
        probabilities = read_column("probabilities", probabilities, len(labels))
        if len(wrong := probabilities[(probabilities < 0) | (probabilities > 1)]):
            raise QuorateError(
                f"`probabilities` must be between 0 and 1, got {float(wrong[0]):g}", "convert logits by `sigmoid()`"
            )
        known = probabilities.nan_to_num(0.0)
        edges = torch.from_numpy(np.linspace(0.0, 1.0, bins + 1)[1:-1])  # which are rounded as scikit-learn's
        columns = [labels, torch.bucketize(known.contiguous(), edges), (known * UNIT).round().long()]
        super().__init__("calibration", columns, probabilities.isnan(), bins)

    @property
    def curve(self) -> CalibrationCurve:
        """The curve of the last result; NaN if there is none."""
        rows, positives, expected = self._view_details(3, self._rows.form.size)
        return CalibrationCurve(rows, expected / rows, positives / rows)
