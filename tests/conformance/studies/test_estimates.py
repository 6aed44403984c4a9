"""Generated studies against statsmodels on the pooled rows. `QUORATE_ALL_CASES=1` runs 200."""

import os
from dataclasses import replace

import numpy as np
import pytest
from scipy.special import expit

import quorate
from quorate.core.errors import DataError, RecipeError, RunError
from tests.conformance.studies import ways
from tests.conformance.studies.generated import Generated, generate, make_rows, rename
from tests.sites.disclosure.federation import Federation

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")]
SIZES = [300, 250, 280]


def assert_estimates(coefficients, expected):
    found = {each.term: each for each in coefficients if each.estimate is not None}
    assert found.keys() == set(expected.index)
    for term, row in expected.iterrows():
        assert found[term].estimate == pytest.approx(row.estimate, rel=1e-6, abs=1e-8 * row.std_error), term
        assert found[term].std_error == pytest.approx(row.std_error, rel=1e-6), term
        assert found[term].p_value == pytest.approx(row.p_value, abs=1e-6), term


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(200 if os.environ.get("QUORATE_ALL_CASES") else 12))
def test_estimates_errors_tests_and_predictions_equal_statsmodels(seed, tmp_path):
    case = generate(seed)
    regression = ways.simulate(tmp_path, case.rows, case.build_recipe(min_cell=1)).regression
    expected, joint = case.fit()
    assert_estimates(regression.coefficients, expected)
    assert {each.term: each.p_value for each in regression.tests if each.test in ("Wald", "F")} == pytest.approx(
        joint, abs=1e-6
    )
    if case.family == "cox":
        assert regression.tests[-1].statistic == pytest.approx(case.compute_log_rank(), rel=1e-6)

    x = case.build_matrix().rename(columns=rename).head(20)
    new = case.rows.loc[x.index]
    eta = x[expected.index] @ expected.estimate + np.log(new.years) * case.has_offset
    new.to_csv(tmp_path / "new.csv", index=False)
    found = quorate.load(tmp_path / "run").predict(tmp_path / "new.csv")
    link = {"linear": np.asarray, "logistic": expit}.get(case.family, np.exp)
    np.testing.assert_allclose(found.get("event_probability", found["prediction"]), link(eta), rtol=2e-5)


@pytest.mark.slow
def test_sites_with_rules_answer_all_tables_and_cluster_by_their_rule_person(tmp_path):
    rows = make_rows(0, "cox", SIZES, repeats=2, has_entry=True)
    case = Generated(rows, "cox", "Surv(start, stop, y)", "rcs(age, knots=[45, 60, 75]) + arm + sex + arm:sex")
    recipe = case.build_recipe(unadjusted=True, risk_at=[180, 365], describe_by="arm", medians=["age"], folds=2)
    recipe["program"]["risk_from"] = 180
    study = ways.attend(tmp_path, rows, recipe, person="patient")
    case = replace(case, is_clustered=True)
    assert_estimates(study.regression.coefficients, case.fit()[0])
    assert_estimates(study.regression.unadjusted[-1:], replace(case, right="sex").fit()[0])
    assert study.regression.tests[-1].statistic == pytest.approx(case.compute_log_rank())
    assert [each.site for each in study.regression.risks] == [None]
    assert [len(each.times) > 3 for each in study.survival] == [True] * 3
    assert [each.design for each in study.validations] == ["apparent", "cross_validation"]
    ages = next(row for row in study.cohort.by_group.rows if row.variable == "age")
    assert ages.cells[2].quartiles == pytest.approx(rows.age[rows.arm == "drug"].quantile([0.25, 0.5, 0.75]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("term", "cause"),
    [
        ("I(age > 99)", "min_cell"),
        ("I(age > 60) + I(age > 60.0001)", "min_cell"),
        ("rcs(age, [30, 40, 99, 101, 102])", "min_"),
    ],
)
def test_sites_with_rules_send_no_sums_of_a_term_that_rests_on_one_person(term, cause, tmp_path):
    rows = make_rows(0, "logistic", SIZES)
    rows.loc[0, "age"] = 103
    outcome = ways.offer(Federation(tmp_path, ways.list_tables(rows)), rows, {"task": {"formula": f"y ~ arm + {term}"}})
    assert outcome.study is None
    assert "`formula`" in outcome.why
    assert cause in outcome.why


@pytest.mark.slow
def test_another_threshold_waits_for_the_operator_and_a_formula_obeys_the_rule_never(tmp_path):
    rows = make_rows(0, "logistic", SIZES)
    federation = Federation(tmp_path, ways.list_tables(rows), never=("weight",))
    terms = ("I(age > 60)", "I(age > 61)", "I(age > 60) + offset(weight)")
    recipes = [{"task": {"formula": f"y ~ {term}"}, "program": {"family": "logistic"}} for term in terms]
    first, second, third = (ways.offer(federation, rows, each) for each in recipes)
    assert (first.state, second.study) == ("finished", None)
    assert "functions in its `formula`" in str(federation.places[0].site.load(second.id))
    assert "`never`" in third.why
    assert "`never`" in ways.offer(federation, rows, {"task": {"formula": "Surv(weight, age, y) ~ sex"}}).why


def test_an_interaction_that_would_publish_a_small_count_is_refused(tmp_path):
    rows = make_rows(0, "logistic", SIZES)
    rows = rows.drop(rows.query("arm == 'drug' and sex == 'male' and y == 1").index[2:])
    with pytest.raises(RunError, match="`arm:sex` in `formula` would reveal a small count"):
        ways.simulate(tmp_path, rows, {"task": {"formula": "y ~ arm * sex"}})


def test_interactions_follow_a_reference_that_has_no_rows(tmp_path):
    case = Generated(make_rows(0, "logistic", SIZES), "logistic", "y", "C(stage) * age")
    recipe = case.build_recipe()
    recipe["task"]["categories"] = {"stage": ["1", "2", "3", "10"]}
    found = ways.simulate(tmp_path, case.rows, recipe).regression
    assert_estimates(found.coefficients, case.fit()[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "error", "message"),
    [
        ({"formula": "y ~ log(smoker)"}, DataError, "undefined or infinite in"),
        ({"formula": "y ~ log(sex)"}, DataError, "needs numbers"),
        ({"formula": "y ~ age", "target": "smoker"}, RecipeError, "but the formula has `y`"),
        ({"formula": "y ~ age", "predictors": ["sex"]}, RecipeError, "which `formula` lacks"),
        ({"formula": "weight ~ age + offset(years)"}, RecipeError, "does not follow"),
        ({"formula": "y ~ C(age) * C(years)"}, RecipeError, "at most 200"),
        ({"formula": "Surv(age, years, y) ~ sex"}, DataError, "`age` is after `years`"),
    ],
)
def test_a_formula_that_does_not_fit_the_table_is_refused(task, error, message, tmp_path):
    with pytest.raises(error, match=message):
        ways.simulate(tmp_path, make_rows(0, "logistic", [200]), {"task": task})


@pytest.mark.slow
@pytest.mark.parametrize("way", [ways.simulate, ways.attend])
@pytest.mark.parametrize("kind", ["competing", "checked", "all events", "counts"])
def test_the_recipe_decides_what_the_target_means(kind, way, tmp_path):
    family, left = ("poisson", "y") if kind == "counts" else ("cox", "Surv(stop, y)")
    case = Generated(make_rows(0, family, SIZES), family, left, "age + arm")
    recipe = case.build_recipe()
    rows = case.rows.copy()
    if kind == "competing":
        rows["y"] = np.where(rows.y, 2, rows.smoker)
        recipe["task"]["event"] = 2
    elif kind == "checked":
        rows["y"] = np.where(rows.y, "Checked", "Unchecked")
    elif kind == "all events":
        rows["y"] = case.rows["y"] = 1
    assert_estimates(way(tmp_path, rows, recipe).regression.coefficients, case.fit()[0])


@pytest.mark.slow
def test_two_sites_agree_on_a_table_that_has_only_categories(tmp_path):
    case = Generated(make_rows(0, "logistic", [200, 200]), "logistic", "y", "arm * sex")
    assert_estimates(ways.join(tmp_path, case.rows, case.build_recipe()).regression.coefficients, case.fit()[0])
