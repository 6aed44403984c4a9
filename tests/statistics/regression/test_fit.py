"""Regressions of several sites against statsmodels and scikit-learn on the pooled rows."""

import numpy as np
import pytest

from quorate.core.errors import DataError, RecipeError, RunError
from quorate.statistics import Answers
from quorate.statistics.inputs.models import Models
from quorate.statistics.regression.fit import build_statistics, fit_regression
from tests.statistics.regression.studies import FAMILIES, TRUTH, assert_equal_fits, column, simulate

pytestmark = pytest.mark.integration
every_family = pytest.mark.parametrize("family", FAMILIES)


@every_family
def test_a_fit_equals_statsmodels_on_the_pooled_rows(family):
    table = simulate(family)
    found, expected = table.regress(), table.by_statsmodels()
    assert_equal_fits(found, expected)
    np.testing.assert_allclose(column(found, "p_value"), expected.pvalues, rtol=1e-4)
    np.testing.assert_allclose(np.c_[column(found, "lower"), column(found, "upper")], expected.conf_int(), rtol=1e-5)
    assert found.log_likelihood == pytest.approx(expected.llf, rel=1e-10)
    assert [each.term for each in found.coefficients] == ["(intercept)"] * (family != "cox") + list(TRUTH)
    assert (found.converged, found.warnings, found.rows, found.incomplete_rows) == (True, (), 400, 0)
    assert found.iterations <= (2 if family == "linear" else 6)


def test_breslows_method_for_ties_is_a_setting():
    table = simulate("cox")
    assert_equal_fits(table.regress(ties="breslow"), table.by_statsmodels(ties="breslow"))


@pytest.mark.parametrize("family", FAMILIES[:3])
def test_groups_make_standard_errors_cluster_robust(family):
    table = simulate(family, repeats=4)
    assert_equal_fits(table.regress(), table.by_statsmodels(cov_type="cluster", cov_kwds={"groups": table.person}))


def test_site_effects_and_a_reference_are_indicators():
    table = simulate("logistic")
    age, year, ward = table.columns.values()
    found = table.regress(site_effects=True, reference={"Ward": "c"})
    assert_equal_fits(
        found, table.by_statsmodels(np.c_[age, year, ward == 0, ward == 1, table.site[:, None] == [1, 2]])
    )
    named = [(each.term, each.reference) for each in found.coefficients[3:]]
    assert named == [("ward[a]", "c"), ("ward[b]", "c"), ("site[south]", "north"), ("site[west]", "north")]


def test_small_residuals_beside_large_offsets_keep_their_digits():
    table = simulate("linear")
    noise = 1e-6 * np.random.default_rng(1).normal(size=400)
    table.y = noise
    expected = table.by_statsmodels()
    table.y = 100 * (table.columns["year"] - 2017) + noise
    table.columns["year"] = table.columns["year"] + 1e9
    np.testing.assert_allclose(column(table.regress(), "std_error")[1:], expected.bse[1:], rtol=1e-6)


def test_a_strong_effect_on_a_rare_outcome_converges():
    table, random = simulate("logistic", rows=20_000), np.random.default_rng(2)
    table.columns["rare"] = (np.arange(20_000) < 20).astype(float)
    table.y = (random.random(20_000) < np.where(table.columns["rare"], 0.6, 0.003)).astype(float)
    found = table.regress()
    start = column(found, "estimate") + 1e-4
    assert_equal_fits(found, table.by_statsmodels(np.c_[table.matrix(), table.columns["rare"]], start_params=start))
    assert found.iterations <= 10


@pytest.mark.parametrize("family", FAMILIES[:2])
def test_ridge_equals_scikit_learn_on_standardised_columns(family):
    from sklearn.linear_model import LogisticRegression, Ridge

    table = simulate(family)
    x = table.matrix()
    model = Ridge(30.0) if family == "linear" else LogisticRegression(C=1 / 30, solver="newton-cholesky", tol=1e-12)
    expected = model.fit((x - x.mean(axis=0)) / x.std(axis=0), table.y).coef_.ravel() / x.std(axis=0)
    found = table.regress(ridge=30.0)
    np.testing.assert_allclose(column(found, "estimate")[1:], expected, rtol=1e-7)
    assert set(column(found, "p_value")) == {None}
    assert "not confidence intervals" in found.method


@every_family
def test_the_models_of_folds_and_sites_are_fitted_in_the_same_rounds(family):
    table, models = simulate(family), Models(folds=3, left_out_sites=3)
    fold = np.zeros(400)
    for site in table.sites:
        fold[site.train.position] = models.assign_folds(site, site.train, table.schema)
    fit, design = table.fit(models), table.design()
    for model, rows in ((fit.others[1], fold != 1), (fit.others[5], table.site != 2)):
        slopes = model.coefficients[1:5] / [term.scale for term in design.terms[1:5]] * design.target_scale
        np.testing.assert_allclose(slopes, table.by_statsmodels(rows=rows).params[-4:], rtol=1e-7)


def test_a_small_site_has_rows_in_only_as_many_folds_as_have_enough_people():
    table, models = simulate("logistic", rows=75), Models(folds=5)
    moments = build_statistics(table.design(), models)[0]
    assert [moments.compute(site, {}).people for site in table.sites] == [12, 12, 12]
    assert [len(set(models.assign_folds(site, site.train, table.schema))) for site in table.sites] == [2, 2, 2]


@pytest.mark.slow
@every_family
def test_confidence_intervals_have_nominal_coverage(family):
    hits = [
        each.lower < TRUTH[each.term] < each.upper
        for seed in range(60)
        for each in simulate(family, seed=seed).regress().coefficients
        if each.variable
    ]
    assert 0.92 <= np.mean(hits) <= 0.98


@every_family
def test_answers_are_finite_for_any_coefficients(family):
    table = simulate(family, repeats=2)
    derivatives = build_statistics(table.design(), Models())[1]
    for value in (np.nan, np.inf, -1e300, 1e5):
        arguments = {"coefficients": np.full((1, 6), value), "is_wanted": np.ones(1)}
        assert all(np.isfinite(each).all() for each in derivatives.compute(table.sites[0], arguments).summed.values())


def test_cox_regression_asks_from_when_several_rows_of_a_person_are_at_risk():
    table = simulate("cox", repeats=2)
    with pytest.raises(DataError, match=r"entry = .* from_time_zero = true"):
        table.fit()
    for settings in ({"from_time_zero": True}, {"before_0_10": True}):
        np.testing.assert_allclose(column(table.regress(**settings), "estimate"), table.by_statsmodels().params)


def test_sums_separate_sites_only_with_site_effects_or_without_a_site():
    table = simulate("logistic")
    cases = [({}, Models(folds=5)), ({"site_effects": True}, Models()), ({}, Models(left_out_sites=3))]
    found = [{each.separates_sites for each in build_statistics(table.design(**own), models)} for own, models in cases]
    assert found == [{False}, {True}, {True}]


@pytest.mark.parametrize(
    ("family", "name", "value", "says"),
    [
        ("logistic", "y", 0.0, "no complete row has the event"),
        ("logistic", "y", 1.0, "all complete rows have the event"),
        ("poisson", "y", -1.0, "`y` has negative values"),
        ("cox", "time", -1.0, "`days` has negative values"),
        ("cox", "time", np.nan, "no row is complete; missing values: `days` in 400 rows"),
    ],
)
def test_rows_without_any_fit_are_refused(family, name, value, says):
    table = simulate(family)
    setattr(table, name, np.full(400, value))
    with pytest.raises(DataError, match=says):
        table.fit()


def test_sums_that_no_rows_can_have_are_refused():
    table, models = simulate("logistic"), Models()
    procedure = fit_regression(table.design(), models)
    found = build_statistics(table.design(), models)[0].compute(table.sites[0], next(procedure).arguments)
    found.summed["products"][0, 1] = 1e6
    with pytest.raises(RunError, match="inconsistent with any set of rows"):
        procedure.send(Answers(found.summed, {0: found.own}))


def test_too_many_sums_are_refused():
    with pytest.raises(RecipeError, match="at most 500,000"):
        build_statistics(simulate("linear").design(), Models(left_out_sites=30_000))
