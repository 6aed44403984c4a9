"""A fitted regression as the weights of a linear layer, which takes the inputs of the task `table`."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from quorate.statistics.regression.fit import FittedModel, is_one_sided
from quorate.statistics.regression.formula_weights import compute_formula_parameters
from quorate.statistics.regression.problem import count_levels
from quorate.tasks.records import Floats

_MAX_LOG_HAZARD = 300.0  # of a typical row; the square of its exponential is a float


def compute_parameters(model: FittedModel, widths: Sequence[int]) -> Floats:
    """Return the flat weights and biases of the model that `quorate.tasks.tabular.regression_task` builds.

    The weights of a column's categories have the mean 0, so that a row with none of them gets their average effect.
    Without `ridge`, the average omits categories with a single outcome, because their effects diverge.

    Args:
        widths: The number of inputs of each predictor. A number is the first of its inputs.
    """
    design, coefficients = model.problem.design, model.average_sites()
    if design._matrix is not None:
        return compute_formula_parameters(model, _compute_shift(model))
    starts, weights, bias = np.cumsum([0, *widths]), np.zeros(sum(widths)), coefficients[0]
    for term, coefficient in zip(design.terms, coefficients, strict=True):
        if term.kind == "number":
            weights[starts[term.predictor]] = coefficient
    for factor in design.factors:
        if factor.predictor >= 0:
            levels = count_levels(model.problem.products, factor)
            effects = np.array([coefficients[factor.columns[each]] if each in factor.columns else 0 for each in levels])
            sizes = np.array([rows for rows, _ in levels.values()])
            is_finite = np.array([not is_one_sided(design, *each) for each in levels.values()])
            if is_finite.any() and not design.settings.ridge:
                sizes = sizes * is_finite
            mean = np.average(effects, weights=sizes)
            weights[starts[factor.predictor] + np.array(list(levels))] = effects - mean
            bias += mean
            own = weights[starts[factor.predictor] :]
            for level in range(len(design.schema.predictors[factor.predictor].categories)):
                own[level] = own[design.find_merged_level(factor.predictor, level)]
    bias += _compute_shift(model)
    if design.family == "logistic":  # a logit for each class
        is_event = np.arange(2) == design.schema.event
        return np.concatenate([np.outer(is_event, weights).ravel(), is_event * bias])
    return np.append(weights, bias)


def is_relative_to_medians(model: FittedModel) -> bool:
    """Return whether Cox hazards are relative to the predictors' centers, since relative to 0 they would overflow."""
    return model.problem.design.family == "cox" and abs(_compute_typical_log_hazard(model)) > _MAX_LOG_HAZARD


def _compute_shift(model: FittedModel) -> float:
    """Return by how much the linear predictor of predictions exceeds that of the design."""
    if model.problem.design.family != "cox" or is_relative_to_medians(model):
        return 0.0
    return _compute_typical_log_hazard(model)


def _compute_typical_log_hazard(model: FittedModel) -> float:
    """Return the sum of the coefficients, each multiplied by its term's center divided by its scale."""
    return float(model.coefficients @ [term.center / term.scale for term in model.problem.design.terms])
