"""Further fits to a regression's rows: for robust standard errors, and of each predictor alone."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from scipy.special import chdtrc

from quorate.statistics import Procedure, Query, Statistic
from quorate.statistics.base import Renamed, add_prefix
from quorate.statistics.inputs.design import Design, build_design
from quorate.statistics.inputs.models import Models
from quorate.statistics.regression.few_groups import JackknifeSums, add_jackknife
from quorate.statistics.regression.fit import Fit, FittedModel, build_statistics, fit_regression
from quorate.statistics.regression.inference import infer
from quorate.statistics.regression.site_sums import NewtonSums

_CLUSTERED = "clustered."


def build_refit_statistics(design: Design, is_unadjusted: bool) -> list[Statistic]:
    """Return the statistics of `add_robust_sums`, and if wanted of `fit_unadjusted`."""
    found: list[Statistic] = [Renamed(_GroupScores(_with_groups(design), Models()), _CLUSTERED), JackknifeSums(design)]
    for prefix, alone in _list_unadjusted(design).items() if is_unadjusted else ():
        own = [*build_statistics(alone, Models()), *build_refit_statistics(alone, False)]
        found += [Renamed(each, prefix) for each in own]
    return found


class _GroupScores(NewtonSums):
    @property
    def max_queries(self) -> int:
        return 1


def _with_groups(design: Design) -> Design:
    return replace(design, schema=replace(design.schema, has_groups=True))


def needs_robust_errors(fit: Fit) -> bool:
    """Return whether a fit gets robust standard errors even if everybody has one row.

    Poisson regression gets them by default. Counts usually vary more than it assumes, and binary outcomes less, and a
    test of that would miss it in small studies.
    """
    design = fit.model.problem.design
    if design.settings.robust is not None:
        return design.settings.robust
    if not design.settings.before_0_10:
        return design.family == "poisson"
    if design.schema._planned is None or design.schema.event is not None or fit.model.state.status != "converged":
        return False
    found = infer(fit)
    dispersion = found.dispersion or 0.0
    return dispersion > 1.1 and bool(chdtrc(found.residual_df, dispersion * found.residual_df) < 0.01)


def add_robust_sums(fit: Fit, is_wanted: bool) -> Procedure[Fit]:
    """Return the fit with the sums for robust errors, if they are wanted or people have several rows."""
    problem, state = fit.model.problem, fit.model.state
    is_needed = is_wanted or fit.count("people") < problem.rows
    if problem.design.schema._planned is not None and not is_needed:
        # Like the sites' rule `person`, that of a plan changes no interval by itself if everybody has one row.
        design = replace(problem.design, schema=replace(problem.design.schema, has_groups=False))
        return replace(fit, model=FittedModel(replace(problem, design=design), state))
    if is_needed and not problem.design.schema.has_groups and state.accepted is not None:
        arguments = {"coefficients": problem.expand(state.accepted)[None], "is_wanted": np.ones(1)}
        total = (yield Query(_CLUSTERED + NewtonSums.name, arguments)).total
        model = FittedModel(replace(problem, design=_with_groups(problem.design)), state)
        fit = replace(fit, model=model, last={**fit.last, "scores": total["scores"]})
    return (yield from add_jackknife(fit))


def _list_unadjusted(design: Design) -> dict[str, Design]:
    """Return a design for the main effects of each predictor, by the prefix of its statistics."""
    matrix = design._matrix
    if matrix is None:
        chosen = [[index] for index in range(len(design.schema.predictors))]
    else:
        chosen = [matrix.list_predictors(term) for term in matrix.formula.terms if len(term) == 1]
    found = {}
    for predictors in chosen:
        alone = build_design(design.schema, design.settings, design.sites, predictors)
        found[f"unadjusted.{chosen.index(predictors)}."] = replace(alone, recoding=design.recoding)
    return found


def fit_unadjusted(design: Design, min_cell: int, is_robust: bool) -> Procedure[list[Fit]]:
    """Fit each predictor alone, to the complete rows of the whole model, with its offsets and site effects."""
    fits = []
    for prefix, alone in _list_unadjusted(design).items():
        if not alone._is_term_dropped(alone.width - 1):
            fit = yield from add_prefix(fit_regression(alone, Models(), min_cell), prefix)
            fits.append((yield from add_prefix(add_robust_sums(fit, is_robust), prefix)))
    return fits
