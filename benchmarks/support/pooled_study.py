"""Compares the published numbers of a study with statsmodels and pandas on the pooled rows."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import statsmodels.api as sm
import statsmodels.formula.api as smf

from quorate.statistics.results import Study

MAX_ERRORS = {"coefficients": 1e-5, "p-values": 1e-5, "dispersion": 1e-5, "cohort": 1e-5, "curves": 0.03}
"""In standard errors, absolute, relative, in standard deviations (counts: in rows), and as the curves' note states."""
_SURVIVAL = re.compile(r"Surv\((\w+), (\w+)\)")


def fit_pooled(rows: Any, family: str, formula: str) -> Any:
    """Return the fit of statsmodels to a data frame of complete rows, whose column `site` has the sites' numbers."""
    formula = formula.replace("log(", "np.log(")
    survival = _SURVIVAL.match(formula)
    if survival:
        formula = formula.replace(survival[0], survival[1])
        model = smf.phreg(formula, rows, status=rows[survival[2]].to_numpy(), strata=rows.site.to_numpy(), ties="efron")
        with np.errstate(all="ignore"):  # Newton's method alone diverges on skewed columns
            start = model.fit(method="bfgs", disp=False, warn_convergence=False).params
        return model.fit(start_params=start)
    if family == "linear":
        return smf.ols(formula, rows).fit()
    if family == "poisson":  # with HC1 errors, for which a GLM of statsmodels needs groups
        model = smf.glm(formula, rows, family=sm.families.Poisson())
        return model.fit(tol=1e-12, cov_type="cluster", cov_kwds={"groups": np.arange(len(model.endog))})
    return smf.glm(formula, rows, family=sm.families.Binomial()).fit(tol=1e-12)


def measure_errors(study: Study, rows: Any, formula: str) -> dict[str, float]:
    """Return the largest error of each kind in `MAX_ERRORS`; a missing coefficient has an infinite one."""
    regression = study.regression
    assert regression is not None
    fit = fit_pooled(rows, regression.family, formula)
    # statsmodels names and orders terms in another way, so they are paired by size.
    theirs = np.column_stack([fit.params, fit.bse, fit.conf_int()])[np.argsort(np.asarray(fit.params))]
    shown = [each for each in regression.coefficients if each.estimate is not None]
    ours = np.array(sorted((each.estimate, each.std_error, each.lower, each.upper) for each in shown))
    errors = {"coefficients": np.inf, "cohort": max(_compare_cohort(study, rows, formula), default=0.0)}
    if ours.shape == theirs.shape and regression.rows == len(rows):
        errors["coefficients"] = (np.abs(ours - theirs) / theirs[:, [1]]).max()
        errors["p-values"] = np.abs(np.sort([each.p_value for each in shown]) - np.sort(fit.pvalues)).max()
    if regression.dispersion is not None:
        excess = regression.dispersion * fit.df_resid / fit.pearson_chi2 - 1
        errors["dispersion"] = max(excess, 0) if regression.dispersion_is_lower_bound else abs(excess)
    survival = _SURVIVAL.match(formula)
    if survival and study.survival:
        curve = study.survival[0]
        exact = sm.SurvfuncRight(rows[survival[1]], rows[survival[2]])
        expected = np.append(1, exact.surv_prob)[np.searchsorted(exact.surv_times, curve.times, "right")]
        errors["curves"] = np.abs(expected - [each.value for each in curve.survival]).max(initial=0)
    return {kind: float(each) for kind, each in errors.items()}


def _compare_cohort(study: Study, rows: Any, formula: str) -> Iterator[float]:
    if study.cohort is None:
        return
    target = re.findall(r"[a-z]\w*", formula.split("~")[0])[-1]
    for place, column in enumerate(study.cohort.columns):
        part = rows
        if column.site is not None:
            part = rows[rows.site == column.site]
        elif column.outcome is not None:
            part = rows[rows[target].astype(str) == column.outcome]
        for row in study.cohort.rows:
            cell = row.cells[place]
            if row.kind == "category" and cell.count is not None:
                yield abs(cell.count - part[row.variable].astype(str).isin(row.category.split(" or ")).sum())
            if cell.mean is not None:
                values = part[row.variable]
                ours = [cell.mean, cell.std, *(cell.quartiles or ())]
                theirs = np.array([values.mean(), values.std(), *values.quantile([0.25, 0.5, 0.75])])
                yield np.abs(theirs[: len(ours)] - ours).max() / rows[row.variable].std()
