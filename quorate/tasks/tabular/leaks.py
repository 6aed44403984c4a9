"""Detects target leakage: predictors that give the outcome away, such as a column that is filled in after the event.

A column is suspect if a rule on it alone removes nearly all errors of the majority-class baseline. The rule is the most
frequent class of each category or range, judged by leave-one-out validation.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import polars as pl
from numpy.typing import NDArray

from quorate.core.warning_kinds import DataLimit, WarningText
from quorate.tasks.columns.encoding import Feature, original_values
from quorate.tasks.records import Floats, Integers
from quorate.tasks.tabular.splitting import Part

_SAMPLE = 5_000  # rows
_LEAST_ROWS, _LEAST_ERRORS = 30, 10
_LEFT_OF_TWO, _LEFT_OF_MORE = 0.05, 0.01  # the share of a constant guess's errors that a suspect column leaves
_CORRELATION = 0.995
_LEVELS = 20  # distinct numbers up to which each one is a category
_SHOWN = 3


def warn_of_leaks(train: Part, features: Sequence[Feature]) -> list[WarningText]:
    """Return a warning for each predictor that gives the target away in the training rows; see `fit_features`."""
    if train.person is not None:  # rows of one person would confirm each other
        train = train.select(np.sort(np.unique(train.person, return_index=True)[1]))
    if len(train.rows) > _SAMPLE:
        train = train.select(np.sort(np.random.default_rng(0).choice(len(train.rows), _SAMPLE, replace=False)))
    if len(train.rows) < _LEAST_ROWS:
        return []
    found, target, y, rows = list[WarningText](), features[-1], train.y.numpy(), pl.Series(train.rows)
    for feature in features[:-1]:
        values = original_values(train.selection.columns[feature.name].take(rows), feature)
        judge = _explain_class_leak if target.categories else _explain_regression_leak
        if reason := judge(values, feature.kind == "category", y):
            text = (
                f"`{feature.name}` may give `{target.name}` away: {reason}. If it is not known at the time of a"
                " prediction, list the other columns in `predictors`"
            )
            found.append(DataLimit(text))
        if len(found) == _SHOWN:
            break
    return found


def _explain_class_leak(values: Floats, is_category: bool, y: Integers) -> str:
    """Return an explanation if a column (n,) alone predicts the class labels (n,) almost perfectly; else ""."""
    counts, is_missing = np.bincount(y), np.isnan(values)
    baseline = len(y) - int(counts.max())
    if baseline < _LEAST_ERRORS:
        return ""
    allowed = baseline * (_LEFT_OF_TWO if np.count_nonzero(counts) == 2 else _LEFT_OF_MORE)
    if (errors := _count_errors(is_missing.astype(np.int64), y)) <= allowed:
        return f"whether it is missing tells the class of {1 - errors / len(y):.0%} of the rows"
    levels = np.unique(np.nan_to_num(values, nan=np.inf), return_inverse=True)[1]
    if not is_category and levels.max() > _LEVELS:
        levels = np.where(is_missing, 0, 1 + np.searchsorted(_find_cuts(values[~is_missing], y[~is_missing]), values))
    if (errors := _count_errors(levels, y)) <= allowed:
        return f"it alone tells the class of {1 - errors / len(y):.0%} of the rows"
    for state, chosen in (("filled in", y[~is_missing]), ("missing", y[is_missing])):
        if len(chosen) >= 2 * _LEAST_ERRORS and chosen.min() == chosen.max():
            of_class = counts[chosen[0]]
            if 2 * len(chosen) >= of_class and (of_class / len(y)) ** len(chosen) < 1e-6:
                return f"it is {state} in the rows of one class only"
    return ""


def _count_errors(levels: Integers, y: Integers) -> int:
    """Return the leave-one-out errors of predicting each row's class as the most frequent one at its level."""
    classes = int(y.max()) + 1
    table = np.bincount(levels * classes + y, minlength=(int(levels.max()) + 1) * classes).reshape(-1, classes)
    table.sort(axis=1)
    return len(y) - int(table[:, -1][table[:, -1] - 1 > table[:, -2]].sum())


def _find_cuts(values: Floats, y: Integers) -> Floats:
    """Return ascending thresholds that best separate each pair of classes with adjacent medians."""
    order = np.argsort(values)
    values, y = values[order], y[order]
    classes = sorted(np.unique(y), key=lambda each: np.median(values[y == each]))
    cuts = list[float]()
    for lower, upper in pairwise(classes):
        gain = np.cumsum((y == lower).astype(np.int64) - (y == upper))
        cuts.append(values[gain.argmax()])
    return np.sort(cuts)


def _explain_regression_leak(values: Floats, is_category: bool, y: NDArray[np.float32]) -> str:
    """Return an explanation if a column (n,) alone predicts the numeric targets (n,) almost perfectly; else ""."""
    is_known, target = ~np.isnan(values), y.astype(np.float64)
    if _correlate(is_known.astype(np.float64), target) >= _CORRELATION:
        return "whether it is missing tells the target"
    values, target = values[is_known], target[is_known]
    if len(values) < max(_LEAST_ROWS, len(y) / 2):
        return ""
    if is_category:
        _, levels, counts = np.unique(values, return_inverse=True, return_counts=True)
        if 3 * len(counts) > len(values):
            return ""
        found = _correlate((np.bincount(levels, target) / counts)[levels], target)
    else:
        ranks = [pl.Series(each).rank().to_numpy() for each in (values, target)]
        found = max(_correlate(values, target), _correlate(ranks[0], ranks[1]))
    return f"their correlation is {found:.3f}" if found >= _CORRELATION else ""


def _correlate(first: Floats, second: Floats) -> float:
    """Return the absolute correlation; 0 if one side is constant."""
    with np.errstate(all="ignore"):
        return float(np.nan_to_num(abs(np.corrcoef(first, second)[0, 1])))
