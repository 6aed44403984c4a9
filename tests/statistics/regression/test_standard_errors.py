"""Standard errors under overdispersion and with few groups, against statsmodels."""

from dataclasses import replace

import numpy as np
import pytest
import statsmodels.api as sm
from scipy import stats

from quorate.sites.disclosure.requests.content_rules import find_support
from quorate.statistics.inputs.recoding import Recoding
from quorate.statistics.regression.few_groups import JackknifeSums
from quorate.statistics.regression.summary import summarize_fit
from tests.disclosure.poisson_site import LIMITS
from tests.statistics.regression.studies import FAMILIES, TRUTH, assert_equal_fits, column, fit_sites, simulate

pytestmark = pytest.mark.integration
GROUPS = 12


def simulate_few_groups(family):
    return simulate(family, rows=20 * GROUPS, repeats=20)


def assert_students_intervals(found, errors, df):
    np.testing.assert_allclose(column(found, "std_error"), errors, rtol=1e-5)
    np.testing.assert_allclose(
        column(found, "upper") - column(found, "estimate"), stats.t.isf(0.025, df) * errors, 1e-5
    )
    np.testing.assert_allclose(
        column(found, "p_value"), 2 * stats.t.sf(abs(column(found, "estimate")) / errors, df), 1e-4
    )


@pytest.mark.parametrize("is_binary", [False, True])
def test_poisson_errors_are_robust_unless_the_recipe_or_an_earlier_run_says_otherwise(is_binary):
    table = replace(simulate("poisson", repeats=2), person=None)
    table.y = np.minimum(table.y, 1) if is_binary else table.y
    robust, usual = table.by_statsmodels(), table.by_statsmodels(is_robust=False)
    assert not np.allclose(robust.bse, usual.bse, rtol=0.1)
    assert_equal_fits(table.regress(), robust)
    assert table.regress().dispersion == pytest.approx(usual.pearson_chi2 / usual.df_resid)
    assert not table.regress().warnings
    assert_equal_fits(table.regress(robust=False), usual)
    assert_equal_fits(table.regress(before_0_10=True), usual)


@pytest.mark.parametrize("family", FAMILIES[:3])
def test_few_groups_get_the_errors_of_mancl_and_derouen(family):
    table = simulate_few_groups(family)
    kind = {"linear": sm.families.Gaussian, "logistic": sm.families.Binomial, "poisson": sm.families.Poisson}[family]
    model = sm.GEE(
        table.y, sm.add_constant(table.matrix() - [55, 2017, 0, 0]), table.person, None, kind(), exposure=table.time
    )
    errors = model.fit(cov_type="bias_reduced", ctol=1e-10, scale=1.0).bse * np.sqrt(1 - 1 / GROUPS)
    found = table.regress()
    assert_students_intervals(found.model_copy(update={"coefficients": found.coefficients[1:]}), errors[1:], GROUPS - 1)
    assert found.tests[0].test == "F"

    textbook = table.by_statsmodels(cov_type="cluster", cov_kwds={"groups": table.person})
    assert_equal_fits(table.regress(small_sample_correction=False), textbook)
    assert_equal_fits(table.regress(before_0_10=True), textbook)


def test_few_groups_in_cox_regression_get_one_newton_step_without_each():
    table = simulate_few_groups("cox")
    estimates = table.by_statsmodels().params
    models = [table.by_statsmodels(rows=table.person != each).model for each in range(GROUPS)]
    steps = np.array([np.linalg.solve(each.hessian(estimates), each.score(estimates)) for each in models])
    errors = np.sqrt((1 - 1 / GROUPS) * (steps**2).sum(axis=0))
    assert_students_intervals(table.regress(from_time_zero=True), errors, GROUPS - 1)


def test_intervals_hold_with_twelve_groups():
    hits = []
    for seed in range(100):
        found = simulate("linear", rows=20 * GROUPS, seed=seed, repeats=20).regress()
        hits += [each.lower < TRUTH[each.term] < each.upper for each in found.coefficients[1:]]
    assert 0.92 <= np.mean(hits) <= 0.98


def test_a_term_that_one_group_determines_gets_no_interval():
    table = simulate_few_groups("linear")
    table.columns["treated"] = (table.person == 3).astype(float)
    *others, treated = table.regress().coefficients
    assert (treated.std_error, treated.p_value, treated.note) == (None, None, "no interval: rests on one group")
    assert all(each.std_error for each in others)


def test_sites_with_rules_send_no_jackknife_and_lose_a_degree_of_freedom_for_each_term():
    table = simulate("linear", rows=36 * 4, repeats=4)
    design = replace(table.design(), recoding=Recoding.begin(table.schema, LIMITS))
    found = summarize_fit(fit_sites(design, table.sites), {})
    plain = table.by_statsmodels(cov_type="cluster", cov_kwds={"groups": table.person, "use_correction": False})
    assert_students_intervals(found, plain.bse * np.sqrt(36 / 31), 31)
    arguments = {"coefficients": np.zeros(design.width), "root": np.eye(design.width)}
    assert find_support(JackknifeSums(design).compute(table.sites[0], arguments)) is None
