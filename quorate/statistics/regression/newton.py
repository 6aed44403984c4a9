"""Newton's method with step halving, which also finds the directions in which a likelihood has no maximum.

With separation, the information in some direction tends to 0 while the coefficients grow. Steps in that direction stop
once it is negligible, and the other directions converge to the limit of the fit.

Source:
    Albert and Anderson, "On the existence of maximum likelihood estimates in logistic regression models", Biometrika
    71(1), 1984.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from quorate.statistics.regression.likelihoods import Derivatives
from quorate.statistics.regression.problem import Problem
from quorate.tasks.records import Floats

_CONVERGED = 1e-13  # the squared length of the next step, in standard errors
_FLAT = 1e-10  # the information in a direction, relative to that of typical rows
_UNINFORMED = 1e-2  # with separation, the information in all rows below which a direction counts as flat, too
_MAX_STEP = 4.0  # the change of the linear predictor that one term may cause in a step, beyond doubling
_NEGLIGIBLE_GAIN = 1e-6  # a step that promises less is not checked, since rounding errors could hide its gain


@dataclass(frozen=True)
class State:
    """The state of Newton's method for one model.

    Args:
        coefficients: The coefficients (k,) at which the sites are asked next; at the end, the result.
        status: The state of the fit. "separated" means complete separation; a fit with quasi-complete separation
            converges.
        accepted: The best coefficients (k,) so far.
        derivatives: The derivatives at `accepted`, without the penalty.
        gain: The increase of the objective that the step from `accepted` predicts.
    """

    coefficients: Floats
    status: Literal["running", "converged", "separated"] = "running"
    accepted: Floats | None = None
    derivatives: Derivatives | None = None
    gain: float = math.inf


def begin(problem: Problem) -> State:
    """Return the first state; logistic regression starts with the coefficients of linear discriminant analysis."""
    if problem.design.family != "logistic":
        return State(problem.start)
    products, start = problem.products, problem.start
    mean = products[0, -1] / problem.rows
    variance = max((products[-1, -1] - start @ products[problem.columns, -1]) / problem.rows, 0.1 * problem.weight)
    null, step = np.zeros(len(start)), start / variance
    null[0] = math.log(mean / (1 - mean))
    explained = 1 - variance / problem.weight
    step[0] -= (mean + (0.5 - mean) * explained) / variance
    return State(null + _limit_step(problem, np.zeros(len(start)), step))


def advance(problem: Problem, state: State, found: Derivatives) -> State:
    """Return the next state, given the derivatives (k,) and (k, k) at `state.coefficients`."""
    coefficients, family = state.coefficients, problem.design.family
    objective = _penalised_objective(problem, coefficients, found)
    if state.accepted is not None and state.derivatives is not None and state.gain > _NEGLIGIBLE_GAIN:
        before = _penalised_objective(problem, state.accepted, state.derivatives)
        if family != "linear" and objective < before - 1e-10 * abs(before):
            return replace(state, coefficients=(state.accepted + coefficients) / 2, gain=state.gain / 2)
    # A likelihood above 1/2 means that each row is on its own side, or each event has the highest risk.
    is_perfect = family in ("logistic", "cox") and found.objective > -math.log(2)
    if is_perfect and not problem.design.settings.ridge and coefficients.any():
        return State(coefficients, "separated", coefficients, found, 0.0)

    curvatures, directions = _decompose(problem, found.information)
    slopes, floor = directions.T @ (found.gradient - problem.penalty * coefficients), _flatness_threshold(problem)
    # A flat direction with a steep slope is that of a step that went too far, and leads back.
    is_frozen = (curvatures < floor) & (np.abs(slopes) < 1e3 * floor * math.sqrt(problem.rows))
    lengths = np.where(is_frozen, 0.0, slopes / np.maximum(curvatures, floor))
    step, decrement = directions @ lengths, float(slopes @ lengths)
    dispersion = max(-2 * found.objective / problem.rows, 1e-12) if family == "linear" else 1.0
    if decrement <= _CONVERGED * dispersion:
        return State(coefficients + step, "converged", coefficients, found, decrement / 2)
    step = step if family == "linear" else _limit_step(problem, coefficients, step)
    return State(coefficients + step, "running", coefficients, found, decrement / 2)


def invert_information(problem: Problem, information: Floats) -> tuple[Floats, Floats]:
    """Return the inverse (k, k) of the penalised information, and the directions (k, m) that it leaves out as flat."""
    root, flat = factor_inverse(problem, information)
    return root @ root.T, flat


def factor_inverse(problem: Problem, information: Floats) -> tuple[Floats, Floats]:
    """Return the same, with a matrix R (k, k - m) in place of the inverse R R'."""
    curvatures, directions = _decompose(problem, information)
    is_flat = curvatures < _flatness_threshold(problem)
    if is_flat.any():
        is_flat |= curvatures * problem.rows < _UNINFORMED
    return directions[:, ~is_flat] / np.sqrt(curvatures[~is_flat]), directions[:, is_flat]


def measure_reach(problem: Problem) -> Floats:
    """Return by how much (k,) each coefficient changes the linear predictor of a row, beyond what others offset."""
    largest = np.sqrt(np.diag(problem.products)[problem.columns])
    reach: Floats = np.minimum(1.0, largest) / np.sqrt(problem.inflation)
    return np.where(problem.columns == 0, 0.0, reach)


def _penalised_objective(problem: Problem, coefficients: Floats, found: Derivatives) -> float:
    """Return the log-likelihood minus the ridge penalty of the coefficients."""
    return found.objective - float(problem.penalty @ coefficients**2) / 2


def _flatness_threshold(problem: Problem) -> float:
    """Return the information below which a direction counts as flat."""
    return max(_FLAT * problem.weight, 10 * _CONVERGED)


def _decompose(problem: Problem, information: Floats) -> tuple[Floats, Floats]:
    """Eigendecompose the whitened, penalised information: return the curvatures per row (k,) and directions (k, k)."""
    whitening = problem.whitening
    curvatures, vectors = np.linalg.eigh(whitening @ (information + np.diag(problem.penalty)) @ whitening.T)
    return curvatures, whitening.T @ vectors


def _limit_step(problem: Problem, coefficients: Floats, step: Floats) -> Floats:
    """Shorten a step that would leave the region in which the likelihood is close to a parabola."""
    reach = measure_reach(problem)
    allowed = _MAX_STEP + np.abs(coefficients * reach).max(initial=0.0)
    return step / max(1.0, float(np.abs(step * reach).max(initial=0.0) / allowed))
