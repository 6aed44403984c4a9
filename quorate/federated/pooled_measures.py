"""Early-stopping metrics that are computed from sums over the validation rows of all clients of a round.

A mean of the clients' own AUCs is not the AUC of their rows together, and a client with one class has no AUC at all.
Here each client sends sums, or histograms of its scores, and the server computes the metric from their total.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from quorate.core.auc import compute_binned_auc
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.normalizer import compute_normalizer
from quorate.federated import Reply
from quorate.statistics.disclosure.measures import MeasuredRows
from quorate.tasks import Task
from quorate.tasks.records import Schema

SUMS = "sums"
"""The name of a client's sums among the messages of its reply."""
_LARGEST = 1e9  # of a sum; secure aggregation can encode it
_BINS = 512
_RANGE = 4.0  # of asinh(log-odds), so that bins are narrowest where an untrained model has its scores
_CALIBRATION_BINS = 10
_MOST_CLASSES = 20  # for the AUC, which needs two histograms for each


@dataclass(frozen=True)
class PooledMeasure:
    """A metric over the rows of all clients together, computed from per-client sums.

    Args:
        count: The number of sums.
        add_up: Returns the non-negative sums (count,) from the float64 outputs and the targets of some rows.
        finish: Returns the metric from the total (count,) of these sums.
        has_bins: Whether the sums are histograms. `add_up` then takes `rows`, which coarsen the scores.
    """

    count: int
    add_up: Callable[..., Tensor]
    finish: Callable[[Tensor], Tensor]
    has_bins: bool = False

    def zeros(self) -> Tensor:
        """Return the all-zero message of a client that has no rows, or withholds its metrics."""
        return torch.zeros(self.count + 1, dtype=torch.float64)

    def summarize(self, output: Tensor, y: Tensor, rows: MeasuredRows | None = None) -> Tensor:
        """Return a client's message: its sums followed by 0, or zeros followed by 1 if the model has diverged."""
        message = self.zeros()
        if output.isfinite().all():
            add_up = partial(self.add_up, rows=rows) if self.has_bins else self.add_up
            message[:-1] = add_up(output.double(), y)
            if _is_in_range(message):
                return message
        return self.zeros().index_fill_(0, torch.tensor(self.count), 1.0)

    def has_valid_sums(self, reply: Reply) -> bool:
        """Return whether a reply without secure aggregation has a message that `summarize` can have returned."""
        try:
            message = reply.message(SUMS)
        except (QuorateError, LookupError):
            return False
        forms = [(each.dtype, each.shape) for each in message]
        return forms == [(torch.float64, (self.count + 1,))] and _is_in_range(message[0])

    def evaluate(self, total: Tensor) -> float:
        """Return the metric from the total of the clients' messages; NaN if it is undefined."""
        value = math.nan if total[-1] else float(self.finish(total[:-1]))
        return value if math.isfinite(value) else math.nan


def list_pooled_measures(task: Task) -> dict[str, PooledMeasure]:
    """Return the metrics that can be pooled across clients, by name; only the task `table` has any."""
    if task.records is None:
        return {}
    schema = task.records.schema
    return _classification_metrics(task, schema) if schema.target.categories else _regression_metrics(schema)


def find_pooled_measure(task: Task) -> PooledMeasure | None:
    """Return the task's early-stopping metric if it is pooled; None if there is none, or it is a mean over clients."""
    metric = task.early_stopping.metric
    return None if metric is None else list_pooled_measures(task).get(metric)


def require_unchecked(task: Task, has_checks: bool) -> None:
    """Reject a pooled early-stopping metric in a run with audits or commitments.

    Raises:
        RecipeError: If the run has both; the hint names a metric that works.
    """
    if has_checks and find_pooled_measure(task) is not None:
        mean = "accuracy" if "accuracy" in task.metrics else "loss"
        raise RecipeError(
            f"clients would send sums for `{task.early_stopping.metric}`, which audits and commitments don't cover",
            f'metric = "{mean}" in [early_stopping]',
        )


def _classification_metrics(task: Task, schema: Schema) -> dict[str, PooledMeasure]:
    """Return the poolable metrics of a classification task, by name."""
    classes = len(schema.target.categories)
    scored = [schema.event if schema.event is not None else 1] if classes == 2 else list(range(classes))
    found = {
        "loss": PooledMeasure(2, partial(_sum_losses, task.loss), _divide),
        "brier": PooledMeasure(2, partial(_sum_brier_scores, scored), _divide),
        "calibration_error": PooledMeasure(
            2 * _CALIBRATION_BINS + 1, _sum_confidences, _compute_calibration_error, has_bins=True
        ),
    }
    if classes <= _MOST_CLASSES:
        found["auc"] = PooledMeasure(
            2 * _BINS * len(scored), partial(_count_scores, scored), _compute_auc, has_bins=True
        )
    return found


def _regression_metrics(schema: Schema) -> dict[str, PooledMeasure]:
    """Return the poolable metrics of a regression task, by name."""
    center, scale = schema.target.center, schema.target.scale

    def sum_errors(power: int, output: Tensor, y: Tensor) -> Tensor:
        """Return the sum of the scaled absolute errors raised to `power`, and the number of rows."""
        return _stack(((output - y) / scale).abs().pow(power).sum(), len(y))

    def sum_squares(output: Tensor, y: Tensor) -> Tensor:
        """Return the sums for R^2.

        They are the sums of the squared errors, of the rows, and of the standardised targets' squares, positive parts
        and negative parts.
        """
        z = (y.double() - center) / scale
        return _stack(*sum_errors(2, output, y), z.square().sum(), z.relu().sum(), (-z).relu().sum())

    return {
        "r2": PooledMeasure(5, sum_squares, _compute_r2),
        "rmse": PooledMeasure(2, partial(sum_errors, 2), lambda total: scale * _divide(total).sqrt()),
        "mean_absolute_error": PooledMeasure(2, partial(sum_errors, 1), lambda total: scale * _divide(total)),
    }


def _is_in_range(sums: Tensor) -> bool:
    """Return whether all sums are non-negative and small enough for secure aggregation to encode."""
    return bool(((sums >= 0) & (sums <= _LARGEST)).all())


def _stack(*numbers: Tensor | float) -> Tensor:
    """Collect scalars into a one-dimensional float64 tensor."""
    return torch.tensor([float(each) for each in numbers], dtype=torch.float64)


def _divide(total: Tensor) -> Tensor:
    """Return the first sum divided by the second."""
    return total[0] / total[1]


def _sum_losses(loss: Callable[[Tensor, Tensor], Tensor], output: Tensor, y: Tensor) -> Tensor:
    """Return the numerator and denominator of the mean loss.

    With class weights, the denominator is not the row count.
    """
    denominator = compute_normalizer(loss, y)
    denominator = len(y) if denominator is None else denominator
    return _stack(float(loss(output.float(), y)) * denominator if denominator else 0.0, denominator)


def _sum_brier_scores(scored: list[int], output: Tensor, y: Tensor) -> Tensor:
    """Return the summed squared error of the `scored` classes' probabilities, and the number of rows."""
    is_class = y[:, None] == torch.tensor(scored)
    return _stack((output.softmax(dim=1)[:, scored] - is_class.double()).square().sum(), len(y))


def _sum_confidences(output: Tensor, y: Tensor, rows: MeasuredRows | None = None) -> Tensor:
    """Return the summed confidence and the number of correct predictions in each bin, and the number of rows."""
    confidence, predicted = output.softmax(dim=1).max(dim=1)
    is_correct = predicted == y
    if rows is not None:
        is_correct, confidence = rows.coarsen_scores(is_correct, confidence)
    bins = (confidence * _CALIBRATION_BINS).long().clamp(max=_CALIBRATION_BINS - 1)
    sums = [bins.bincount(each, _CALIBRATION_BINS) for each in (confidence, is_correct.double())]
    return torch.cat([*sums, _stack(len(confidence))])


def _compute_calibration_error(total: Tensor) -> Tensor:
    """Compute the expected calibration error from per-bin sums of confidences and correct predictions."""
    confidences, right = total[:-1].view(2, -1).unbind()
    return (confidences - right).abs().sum() / total[-1]


def _count_scores(scored: list[int], output: Tensor, y: Tensor, rows: MeasuredRows | None = None) -> Tensor:
    """Return flattened histograms (classes, 2, bins) of each class's log-odds, for its negative and positive rows."""
    histograms = []
    for each in scored:
        others = output.index_fill(1, torch.tensor(each), -math.inf).logsumexp(dim=1)
        is_class = y == each
        scores = output[:, each] - others
        if rows is not None:
            is_class, scores = rows.coarsen_scores(is_class, scores)
        place = (scores.asinh() + _RANGE) / (2 * _RANGE)
        bins = (place * _BINS).floor().clamp(0, _BINS - 1).long()
        histograms.append((bins + _BINS * is_class).bincount(minlength=2 * _BINS))
    return torch.cat(histograms).double()


def _compute_auc(total: Tensor) -> Tensor:
    """Return the mean AUC of the classes that occur; pairs within a bin count half."""
    histograms = total.view(-1, 2, _BINS).cpu().numpy()
    return _stack(*map(compute_binned_auc, histograms)).nanmean()


def _compute_r2(total: Tensor) -> Tensor:
    """Compute R^2 from the clients' pooled sums; NaN if the targets are nearly constant."""
    errors, rows, squares, above, below = total.unbind()
    spread = squares - (above - below).square() / rows
    return torch.where(spread > 1e-9 * squares, 1 - errors / spread, math.nan)
