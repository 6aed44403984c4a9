"""What a remedy must achieve. A goal is a function of a trial and of its finished `Study`."""

import numpy as np
import pandas as pd

from tests.statistics.remedies.trials import fit_pooled, select_rows


def estimates(*terms, formula=None, pooled=None, is_robust=False):
    """The model has these terms unmerged, and the estimate of `age` and its error are those of statsmodels.

    Args:
        formula: The model, if the recipe has no formula that statsmodels reads.
        pooled: A function that changes the selected rows as the sites read them.
    """

    def is_reached(trial, study):
        found = {each.term: each for each in study.regression.coefficients if each.estimate is not None}
        if any(term not in found or found[term].note for term in ("age", *terms)) or not found["age"].std_error:
            return False
        rows = select_rows(trial) if pooled is None else pooled(select_rows(trial))
        expected = fit_pooled(formula or trial.recipe["task"]["formula"], study.regression.family, rows, is_robust)
        return np.allclose([found["age"].estimate, found["age"].std_error], expected, rtol=1e-5, atol=0)

    return is_reached


def has_terms(*terms):
    """The model has estimates of these terms, for which there is no outside value."""

    def is_reached(trial, study):
        return set(terms) <= {each.term for each in study.regression.coefficients if each.estimate is not None}

    return is_reached


def lacks_warning(words):
    def is_reached(trial, study):
        return not any(words in each for each in (*study.regression.warnings, *study.notes))

    return is_reached


def has_counts(variable):
    """The cohort's table has the count of each category at each site, as pandas counts it."""

    def is_reached(trial, study):
        rows = select_rows(trial)
        expected = pd.crosstab(rows[variable].astype(str), rows.site)
        places = [place for place, column in enumerate(study.cohort.columns) if column.site is not None]
        shown = {
            row.category: [row.cells[each].count for each in places]
            for row in study.cohort.rows
            if row.variable == variable and row.kind == "category"
        }
        return all(
            None not in shown.get(name, [None]) and sorted(shown[name]) == sorted(counts)
            for name, counts in expected.iterrows()
        )

    return is_reached


def has_summary(variable):
    """The cohort's table has the mean and the quartiles of pandas."""

    def is_reached(trial, study):
        values = select_rows(trial)[variable]
        cell = next(row.cells[0] for row in study.cohort.rows if (row.variable, row.kind) == (variable, "mean"))
        found = [cell.mean, *(cell.quartiles or [None] * 3)]
        return None not in found and np.allclose(found, [values.mean(), *values.quantile([0.25, 0.5, 0.75])])

    return is_reached


def has_curve(label="all", times=None):
    """The curve has all of the recipe's `times`, or these, within the promised 0.03 of statsmodels."""

    def is_reached(trial, study):
        from statsmodels.duration.survfunc import SurvfuncRight

        wanted = times or trial.recipe.get("plan", trial.recipe.get("study", {})).get("times", ())
        curve = next((each for each in study.survival if each.label == label), None)
        if curve is None or not any(curve.times) or not set(wanted) <= set(curve.times):
            return False
        rows = select_rows(trial)
        if label != "all":
            rows = rows[rows[trial.recipe["study"]["curves_by"]].astype(str) == label]
        entry = rows.start.to_numpy() + 1e-6 if "start" in rows else None
        exact = SurvfuncRight(rows.days.to_numpy(), rows.sick.to_numpy(), entry=entry)
        expected = np.append(1.0, exact.surv_prob)[np.searchsorted(exact.surv_times, curve.times, "right")]
        return np.allclose([each.value for each in curve.survival], expected, atol=0.03, rtol=0)

    return is_reached


def has_risks(trial, study):
    """There is a risk at each time of `risk_at`, within 0.03 of that from the sites' Breslow hazards."""
    risks = {each.time: each.risk.value for each in study.regression.risks if each.site is None}
    if set(risks) != set(trial.recipe["study"]["risk_at"]):
        return False
    rows = select_rows(trial)
    slope, _ = fit_pooled("Surv(days, sick) ~ age", "cox", rows)
    rows = rows.assign(weight=np.exp(slope * (rows.age - study.regression.risk_profile["age"])))
    for time, risk in risks.items():
        hazard = 0.0
        for _, own in rows.groupby("site"):
            events = own.days[(own.sick == 1) & (own.days <= time)]
            hazard += len(own) / len(rows) * sum(1 / own.weight[own.days >= each].sum() for each in events)
        if abs(risk + np.expm1(-hazard)) > 0.03:
            return False
    return True


def has_test(name):
    def is_reached(trial, study):
        return any(each.test == name for each in study.regression.tests)

    return is_reached


def has_validation(design):
    def is_reached(trial, study):
        return any(each.design == design and each.pooled.measures for each in study.validations)

    return is_reached
