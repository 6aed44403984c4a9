"""Wald tests that all coefficients of a term are 0, as a spline or a column of several categories needs."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from scipy.special import chdtrc, fdtrc

from quorate.statistics.regression.fit import Fit
from quorate.statistics.regression.inference import Inference
from quorate.statistics.regression.labels import Labels
from quorate.statistics.regression.problem import Problem
from quorate.statistics.results import HypothesisTest
from quorate.tasks.records import Floats


def group_by_term(problem: Problem) -> dict[str, list[int]]:
    """Return the positions in `Problem.columns` of each term but the intercept and the sites."""
    labels = Labels(problem, {})
    found = dict[str, list[int]]()
    for place, column in enumerate(problem.columns):
        if problem.design.terms[column].predictor >= 0:
            found.setdefault(labels.describe(column)["variable"], []).append(place)
    return found


def compute_chi_square(values: Floats, covariance: Floats, places: list[int]) -> float | None:
    """Return the squared length of some values in standard errors; None if their covariance is singular."""
    block = covariance[np.ix_(places, places)]
    if not (np.diag(block) > 0).all():
        return None
    errors = np.sqrt(np.diag(block))
    correlation = block / np.outer(errors, errors)
    if np.linalg.eigvalsh(correlation)[0] < 1e-11:
        return None
    ratios = values[places] / errors
    return float(ratios @ np.linalg.solve(correlation, ratios))


def list_joint_tests(fit: Fit, inference: Inference) -> Iterator[HypothesisTest]:
    """Yield a test for each term with several coefficients."""
    problem, state = fit.model.problem, fit.model.state
    if inference._covariance is None or state.status != "converged" or problem.design.settings.ridge:
        return
    for term, places in group_by_term(problem).items():
        df = len(places)
        value = compute_chi_square(state.coefficients, inference._covariance, places)
        if df < 2 or value is None or inference.is_infinite[places].any():
            continue
        if inference.std_errors is None or not inference.std_errors[places].all():
            continue
        if inference.t_df is not None:
            p_value = float(fdtrc(df, inference.t_df, value / df))
            yield HypothesisTest(test="F", term=term, statistic=value / df, df=df, p_value=p_value)
        else:
            yield HypothesisTest(test="Wald", term=term, statistic=value, df=df, p_value=float(chdtrc(df, value)))
