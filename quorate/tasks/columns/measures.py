"""Metrics for tabular tasks: classification from logits (n, classes), and regression."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor

from quorate.core.auc import compute_exact_auc
from quorate.tasks import accuracy

Measure = Callable[[Tensor, Tensor], float]
_BINS = 10
_MOST_CLASSES = 10  # that have a measure each


def classification_metrics(names: Sequence[str], event: int = 1) -> dict[str, Measure]:
    """Return the classification metrics by name: accuracy, AUC, F1, calibration error, Brier score and per-class F1.

    Args:
        event: index of the positive class for the F1 of a binary task.
    """
    each = {f"f1 {name}": partial(f1, place=place) for place, name in enumerate(names)}
    for metric in each.values():
        metric.higher_is_better = True  # type: ignore[attr-defined]  # a class's name says nothing about it
    found: dict[str, Measure] = {"accuracy": accuracy, "auc": auc, "f1": f1, "calibration_error": calibration_error}
    found["brier"] = brier
    found |= {} if event == 1 else {"f1": each[f"f1 {names[event]}"]}
    return found | (each if 2 < len(names) <= _MOST_CLASSES else {})


def regression_metrics() -> dict[str, Measure]:
    """Return the regression metrics by name: R², mean absolute error and root mean squared error."""
    return {
        "r2": r2,
        "mean_absolute_error": lambda output, y: float((output - y).abs().double().mean()),
        "rmse": lambda output, y: float((output - y).double().square().mean().sqrt()),
    }


def auc(output: Tensor, y: Tensor) -> float:
    """Return the ROC AUC, averaged one-vs-rest for more than two classes; nan if only one class is present."""
    if output.shape[1] == 2:
        return compute_exact_auc(output[:, 1] - output[:, 0], y == 1)
    areas = []
    for label, scores in enumerate(output.softmax(dim=1).unbind(dim=1)):
        is_positive = y == label
        if 0 < int(is_positive.sum()) < len(y):
            areas.append(compute_exact_auc(scores, is_positive))
    if not areas:
        return float("nan")
    return sum(areas) / len(areas)


def f1(output: Tensor, y: Tensor, place: int | None = None) -> float:
    """Return the F1 of class `place`.

    The default is the F1 of class 1 if the task is binary, and otherwise the macro average over the classes that occur.
    """
    guess, found = output.argmax(dim=1), []
    present = [1] if output.shape[1] == 2 else torch.cat([guess, y]).unique().tolist()
    places = present if place is None else [place]
    for each in places:
        both, either = int(((guess == each) & (y == each)).sum()), int((guess == each).sum() + (y == each).sum())
        found.append(2 * both / either if either else 0.0)
    return sum(found) / len(found)


def calibration_error(output: Tensor, y: Tensor) -> float:
    """Return the expected calibration error: the mean gap between confidence and accuracy over ten bins.

    Source: Guo, Pleiss, Sun and Weinberger, "On calibration of modern neural networks", ICML 2017, section 2.
    """
    sure, guess = output.double().softmax(dim=1).max(dim=1)
    place = (sure * _BINS).long().clamp(max=_BINS - 1)
    gap = torch.zeros(_BINS, dtype=torch.float64).index_add_(0, place, sure - (guess == y).double())
    return float(gap.abs().sum() / len(y))


def brier(output: Tensor, y: Tensor) -> float:
    """Return the mean squared error of the probabilities: of one of two classes, or summed over more classes."""
    errors = output.double().softmax(dim=1) - (y[:, None] == torch.arange(output.shape[1], device=y.device)).double()
    return float(errors.square().sum(dim=1).mean()) / (2 if output.shape[1] == 2 else 1)


def r2(output: Tensor, y: Tensor) -> float:
    """Return R², the fraction of variance explained; 0 for always predicting the mean, negative for worse."""
    spread = (y.double() - y.double().mean()).square().sum()
    return float(1 - (output - y).double().square().sum() / spread) if spread > 0 else float("nan")
