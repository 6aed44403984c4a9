"""Fits scikit-learn's linear model and boosted trees to a table's training rows, and scores them on its test rows."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LogisticRegression, Ridge
from threadpoolctl import threadpool_limits
from torch import Tensor

from quorate.tasks import Data, Task
from quorate.tasks.columns import measures
from quorate.tasks.columns.derived import locate_derived
from quorate.tasks.columns.encoding import LIMIT, Feature
from quorate.tasks.tabular.prediction import TableReader

# The cost is bounded by counts and not by time, so that one seed gives one result.
_MOST_ROWS = 20_000
_LEAST_ROWS = 1_000  # that are taken however wide the table is
_MOST_CELLS = 1_000_000  # rows times inputs times outputs
_MOST_TREES = 1_000
_MOST_HISTOGRAMS = 30_000  # trees times inputs
_ROUNDS = 100  # scikit-learn's default
_LEAST_ROUNDS = 20  # with fewer, boosted trees would be no fair baseline
_BLOCK = 1 << 14  # test rows that are predicted at once


def score_baselines(task: Task, generator: torch.Generator) -> dict[str, Any]:
    """Return the R² or AUC of "linear" and, if affordable, of "trees", with their "rows" and "rounds".

    The result is {} if the samples are not a table's encoded rows, or have a single target value.
    """
    if not isinstance(task.read_rows, TableReader) or not task.train.in_memory:
        return {}
    *predictors, target = features = task.read_rows.features
    if task.train.x.shape[1:] != (sum(each.width for each in predictors),):
        return {}
    width = _restore_columns(task.train.x[:1], predictors).shape[1]
    outputs = len(target.categories) if len(target.categories) > 2 else 1
    count = min(_MOST_ROWS, max(_LEAST_ROWS, _MOST_CELLS // (width * outputs)))
    rows = torch.randperm(len(task.train), generator=generator)[:count].sort().values
    x = _restore_columns(task.train.x[rows], predictors)
    y = task.train.y[rows].cpu().numpy()
    if len(np.unique(y)) < 2:
        return {}
    models = {"linear": LogisticRegression(max_iter=200) if target.categories else Ridge()}
    rounds = min(_ROUNDS, min(_MOST_TREES, _MOST_HISTOGRAMS // width) // outputs)
    if rounds >= _LEAST_ROUNDS:
        trees = HistGradientBoostingClassifier if target.categories else HistGradientBoostingRegressor
        models["trees"] = trees(max_iter=rounds, early_stopping=False, random_state=0)
    found: dict[str, Any] = {"rows": len(rows), "rounds": rounds}
    # OpenMP's threads wait for each other, which takes many times as long on a busy machine.
    with threadpool_limits(1), warnings.catch_warnings():
        warnings.simplefilter("ignore", ConvergenceWarning)
        warnings.simplefilter("ignore", UserWarning)  # of many classes in few rows
        for name, model in models.items():
            found[name] = _score(model.fit(x, y), task.test, features)
    return found


def _restore_columns(x: Tensor, predictors: Sequence[Feature]) -> np.ndarray:
    """Return inputs (n, d) in which each number occurs once and unclipped, so that a linear model is a line in it."""
    parts = []
    for feature, own in zip(predictors, x.cpu().double().split([each.width for each in predictors], 1), strict=True):
        if feature.kind == "category":
            parts.append(own)
            continue
        number = own[:, :1]
        if feature.limited:
            number = number / (1 - (number / LIMIT).square()).clamp(min=1e-7).sqrt()
        places = locate_derived(feature)
        parts += [number / feature.spread, own[:, 1 : places.tail.start], own[:, places.waves.start :]]
    return torch.cat(parts, dim=1).numpy()


def _score(model: Any, test: Data, features: Sequence[Feature]) -> float:
    """Return a fitted model's R² or AUC."""
    classes = features[-1].categories
    predict = model.predict_proba if classes else model.predict
    blocks = [predict(_restore_columns(block, features[:-1])) for block in test.x.split(_BLOCK)]
    predicted = torch.from_numpy(np.concatenate(blocks))
    if not classes:
        return measures.r2(predicted, test.y.cpu())
    probabilities = predicted.new_zeros(len(test), len(classes))
    probabilities[:, model.classes_] = predicted  # the training rows may lack a class
    return measures.auc(probabilities.clamp(min=1e-300).log(), test.y.cpu())
