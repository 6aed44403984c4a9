"""A fitted formula as the parameters of `quorate.tasks.tabular.regression_models.FormulaModel`."""

from __future__ import annotations

import numpy as np

from quorate.statistics.regression.fit import FittedModel, is_one_sided
from quorate.statistics.regression.problem import count_levels
from quorate.tasks.records import Floats


def compute_formula_parameters(model: FittedModel, shift: float) -> Floats:
    """Return the flat weights, bias and mixtures, with `shift` added to the linear predictor."""
    design = model.problem.design
    matrix = design._matrix
    assert matrix is not None
    coefficients = model.average_sites() * design.target_scale
    weights = np.zeros(len(matrix.products))
    bias = design.target_center + coefficients[0] + shift
    for column, place in design._places.items():
        term = design.terms[column]
        weights[place] = coefficients[column] / term.scale
        bias -= weights[place] * term.center
    factors = [index for index in matrix.indices.values() if matrix.predictors[index].categories]
    return np.concatenate([weights, [bias], *(_build_mixture(model, index).ravel() for index in factors)])


def _build_mixture(model: FittedModel, predictor: int) -> Floats:
    """Return what each level counts as (levels + 1, levels): a merged one as its host, an unseen one as the average."""
    design = model.problem.design
    listed = len(design.schema.predictors[predictor].categories)
    hosts = [design.find_merged_level(predictor, level) for level in range(listed)]
    sizes = dict.fromkeys(hosts, 1)
    averaged = sizes
    for factor in design.factors:
        if factor.predictor == predictor:
            levels = count_levels(model.problem.products, factor)
            sizes = {level: rows for level, (rows, _) in levels.items()}
            finite = {level: each[0] for level, each in levels.items() if not is_one_sided(design, *each)}
            averaged = sizes if design.settings.ridge or not finite else finite
    mixture = np.zeros((listed + 2, listed + 1))
    mixture[:, list(averaged)] = np.array(list(averaged.values())) / sum(averaged.values())
    for level, host in enumerate([*hosts, listed]):
        if host in sizes:
            mixture[level] = np.arange(listed + 1) == host
    return mixture
