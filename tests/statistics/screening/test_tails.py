"""One person who lies far beyond the people of all sites makes a study ask for true values."""

import json
from dataclasses import replace

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression

from quorate.core.errors import DataError, RecipeError
from quorate.core.settings import PrivacySettings, StudySettings
from quorate.privacy.secure_aggregation.common.vaults import SimulatedSecrets
from quorate.statistics import Answers, Disclosure, cohort
from quorate.statistics.disclosure.answers.exits import Grid, _Series
from quorate.statistics.disclosure.screening import queries
from quorate.statistics.disclosure.screening.counting import count_for_tests
from quorate.statistics.disclosure.screening.plan_tests import build_scope
from quorate.statistics.disclosure.screening.scope import COMBINATIONS, Scope
from quorate.statistics.disclosure.screening.screened import add_screening
from quorate.statistics.disclosure.screening.tails import _choose_scale, count_tails
from quorate.statistics.inputs.recoding import Recoding
from quorate.statistics.regression.plan import plan_regression
from quorate.statistics.results import Regression
from quorate.statistics.screening.procedure import screen, screen_and_describe
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.records import Variable
from tests.statistics.screening.planned_wards import SCHEMA, screen_in_plan
from tests.statistics.screening.wards import ROWS, RULES, Wards


def make_wards(*ages):
    """Return people from 30 to 80 years, of whom the first ones have other ages."""
    wards = Wards()
    wards.age = np.linspace(30, 80, ROWS)
    wards.dose = wards.dose.clip(3, 7)
    wards.age[: len(ages)] = ages
    return wards


@pytest.mark.parametrize(
    ("ages", "is_asked"),
    [
        ((91,), False),
        ((94,), True),
        ((16,), True),
        ((97, 88), False),
        ((97, 50, 50, 88), False),
        ((125, 97), True),
    ],
)
def test_study_asks_unless_some_site_has_a_neighbour(ages, is_asked):
    screening = make_wards(*ages).screen()
    assert screening.recoding.has_true_values == is_asked


def test_person_is_not_their_own_neighbour():
    wards = make_wards(97, 50, 50, 96)
    wards.person[3] = 0
    assert wards.screen().recoding.has_true_values


@pytest.mark.integration
def test_model_is_that_of_the_true_values():
    wards = make_wards(97)
    wards.screen(formula=parse_formula("died ~ age"))
    expected = LogisticRegression(C=1e12, solver="newton-cholesky", tol=1e-12).fit(wards.age[:, None], wards.died)
    intercept, age = wards.summarize().coefficients
    assert (intercept.note, age.note) == ("", "")
    assert age.estimate == pytest.approx(expected.coef_[0, 0], rel=1e-6)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("terms", "is_asked"), [("log(age)", False), ("log(age + 1)", False), ("I(age > 60)", True), ("poly(age, 2)", True)]
)
def test_gap_is_measured_on_the_scale_of_the_model(terms, is_asked):
    screening = make_wards(97).screen(formula=parse_formula(f"died ~ {terms}"))
    assert screening.recoding.has_true_values == is_asked


@pytest.mark.parametrize(
    ("terms", "by_group", "is_tested"), [("age + job", False, False), ("age * job", False, True), ("age", True, True)]
)
def test_linear_model_is_tested_only_if_it_has_squares_by_category(terms, by_group, is_tested):
    schema = replace(SCHEMA, target=Variable("cost"), event=None, _formula=parse_formula(f"cost ~ {terms}"))
    scope = build_scope(*plan_regression(schema, {}, StudySettings(), 3), by_group)
    site = make_wards(97)._build_site(0, RULES, SimulatedSecrets(3, PrivacySettings()))
    site = Recoding.begin(schema, RULES).apply(schema, site)
    assert count_tails(scope, site, site.train, site.train).is_required.any() == is_tested


@pytest.mark.integration
@pytest.mark.parametrize("left_out", [0, 30])
def test_far_person_is_no_neighbour_with_or_without_a_filter(left_out):
    wards = make_wards(150, 97)
    wards.is_selected = np.arange(ROWS) != left_out
    wards.screen()
    sites = [Recoding.begin(SCHEMA, RULES).apply(SCHEMA, each) for each in wards.sites]
    far, other, _ = (count_tails(wards.scope, each, each.train, each.read_unfiltered()) for each in sites)
    assert far.counts[other.is_required].tolist() == [0]


def test_limits_of_curves_do_not_tell_whether_a_filter_keeps_a_person_with_many_rows():
    wards = make_wards()
    wards.person[:18:3] = 0
    site = wards._build_site(0, RULES, None)
    table = replace(site.train, time=np.ones(len(site.train)))
    schema = replace(SCHEMA, time=Variable("days"))
    said = []
    for rows in (table, table.select(table.counted > 0)):
        site = replace(site, train=rows, read_unfiltered=lambda: table)
        said.append(Grid(schema, None).encode_limits(site, _Series(site, schema, None)).tolist())
    assert said[0] == said[1]


@pytest.mark.integration
@pytest.mark.parametrize("ages", [(97,), (97, 88)])
def test_verdict_does_not_tell_whether_a_filter_keeps_the_person(ages):
    wards = make_wards(*ages)
    wards.is_selected = np.arange(ROWS) != 0
    assert wards.screen().recoding.has_true_values == (len(ages) == 1)


def test_filter_that_removes_the_neighbour_leaves_the_person_alone():
    wards = make_wards(97, 50, 50, 96)
    wards.is_selected = np.arange(ROWS) != 3
    assert wards.screen().recoding.has_true_values


@pytest.mark.integration
def test_rules_and_plans_can_keep_the_extremes():
    assert not make_wards(97).screen(replace(RULES, max_leverage=1)).recoding.has_true_values
    exact = screen_in_plan(make_wards(97), "died ~ age", exact_extremes=["age"])
    tested = screen_in_plan(make_wards(97), "died ~ dose")
    assert (exact.has_true_values, tested.has_true_values) == (False, True)
    with pytest.raises(RecipeError, match="neither in a term"):
        screen_in_plan(make_wards(97), "died ~ age", exact_extremes=["agge"])


@pytest.mark.integration
@pytest.mark.parametrize("rows", [3, 4])
def test_person_with_twice_the_rows_of_anybody_needs_approval(rows):
    wards = make_wards()
    wards.person = np.arange(ROWS) // 6 * 3 + wards.site
    wards.person[: 3 * rows : 3] = 0
    assert wards.screen().recoding.has_true_values == (rows == 4)


@pytest.mark.integration
def test_table_without_a_regression_withholds_the_column():
    wards = make_wards(97)
    wards.screen()
    scope = Scope(wards.scope.schema, 3)
    statistics = add_screening(scope, [], cohort.build_statistics(scope.schema, wards.study, 3))
    wards.statistics = {each.name: each for each in statistics}
    table = wards.run(screen_and_describe(scope, wards.study))[1].cohort
    assert [(row.variable, row.cells[0].quartiles) for row in table.rows if row.kind == "mean"] == [("dose", None)]
    assert sum("program `regression`" in each for each in table.notes) == 1


@pytest.mark.integration
def test_a_study_that_began_with_sites_of_0_6_continues_unless_true_values_are_needed(monkeypatch):
    monkeypatch.setattr(queries, "MAY_APPROVE", queries.RULES_OF_0_6)
    assert not make_wards().screen().warnings
    with pytest.raises(DataError, match="run the study again"):
        make_wards(97).screen()


def test_a_study_that_began_with_sites_of_0_6_asks_for_no_true_values_because_of_medians(monkeypatch):
    monkeypatch.setattr(queries, "MAY_APPROVE", queries.RULES_OF_0_6)
    screening = make_wards().screen(medians=True)
    assert screening.has_old_sites
    assert not screening.recoding.has_true_values


def test_approved_sites_pass_their_extreme_values_although_the_server_cannot_ask_for_them(monkeypatch):
    monkeypatch.setattr(queries, "HAS_APPROVED", queries.RULES_OF_0_6)
    assert not make_wards(97).screen(replace(RULES, _has_true_values=True)).warnings


@pytest.mark.parametrize("change", ["Each site limits `age` to the highest value", "`age` is rounded to steps of 0.1"])
def test_stored_fit_of_changed_values_does_not_claim_the_pooled_estimates(change):
    method = "It was fitted by Newton's method, which gives the same estimates as the pooled rows."
    stored = {"family": "cox", "coefficients": [], "rows": 9, "log_likelihood": 0, "iterations": 1, "converged": True}
    stored |= {"method": method, "warnings": [f"{change}, because one person stands out."]}
    found = Regression.model_validate_json(json.dumps(stored)).method
    assert change in found
    assert "same estimates" not in found


@pytest.mark.parametrize(
    ("terms", "scaled"),
    [
        ("log(age)", np.log(7)),
        ("log(age + 2)", np.log(9)),
        ("log(age) + log(age + 2)", 7),
        ("log(age) + age", 7),
        ("log(age * 2)", 7),
    ],
)
def test_tails_are_rescaled_only_by_a_single_function_of_the_shifted_column(terms, scaled):
    schema = replace(SCHEMA, _formula=parse_formula(f"died ~ {terms}"))
    scope = build_scope(*plan_regression(schema, {}, StudySettings(), 3), False)
    assert _choose_scale(scope, 0)(np.array(7.0)) == pytest.approx(scaled)


@pytest.mark.parametrize(
    ("approvals", "has_medians", "has_model", "is_asked"),
    [
        ((True, True, None), False, True, True),
        ((True, True, False), False, True, False),
        ((False, False, False), True, True, True),
        ((True, True, True), True, False, False),
        ((None, None, None), True, True, False),
    ],
)
def test_a_regression_begins_with_true_values_if_all_approve_or_it_has_medians(
    approvals, has_medians, has_model, is_asked
):
    scope = Scope(SCHEMA, 3, *plan_regression(SCHEMA, {}, StudySettings(), 3)) if has_model else Scope(SCHEMA, 3)
    procedure = screen(scope, 5, has_medians)
    first = next(procedure)
    (limits,) = (each for each in add_screening(scope, [], []) if each.name == first.statistic)
    own = {}
    for number, approval in enumerate(approvals):  # None for a site without rules
        rules = replace(RULES, has_rules=approval is not None, _has_true_values=bool(approval))
        own[number] = limits.compute(Wards()._build_site(number, rules, None), {}).own

    recoding = Recoding.decode(SCHEMA, procedure.send(Answers({"sites": np.array(3.0)}, own)).arguments["recoding"])
    assert recoding.has_true_values == is_asked
    assert recoding.has_rules == (approvals[0] is not None)


@pytest.mark.parametrize(
    ("is_masked", "has_true_values", "tested"),
    [(True, False, ["tails", "decimals"]), (False, False, ["decimals"]), (True, True, [])],
)
def test_true_values_need_no_test_and_open_counts_show_no_tails(is_masked, has_true_values, tested):
    wards = make_wards()
    wards.dose = wards.dose.round()
    wards.age = np.append(97.5, wards.age[1:].round())
    site = wards._build_site(0, RULES, SimulatedSecrets(3, PrivacySettings()) if is_masked else None)
    site = replace(Recoding.begin(SCHEMA, RULES), has_true_values=has_true_values).apply(SCHEMA, site)
    counts = count_for_tests(Scope(SCHEMA, 3), site, COMBINATIONS)
    assert [name for name in ("tails", "decimals") if counts[name].is_required.any()] == tested


@pytest.mark.parametrize(
    ("warning", "is_changed"), [("Robust errors may be too low: one person", True), ("Few rows", False)]
)
def test_other_warnings_of_a_stored_fit_remove_its_claim_only_if_they_name_a_change(warning, is_changed):
    stored = {"family": "cox", "coefficients": [], "rows": 9, "log_likelihood": 0, "iterations": 1, "converged": True}
    stored |= {"method": "Newton's method, which gives the same estimates as the pooled rows.", "warnings": [warning]}
    assert ("same estimates" in Regression.model_validate(stored).method) != is_changed


@pytest.mark.parametrize("pilots", [2, 60])
def test_the_claim_of_the_pooled_estimates_is_limited_if_categories_were_merged(pilots):
    wards = make_wards()
    wards.set_pilots(np.arange(pilots))
    wards.screen(Disclosure(), masked=False)
    method = wards.summarize().method
    assert method.startswith("Logistic")
    assert "negative times" not in method
    for words in ("`job` were merged", "with these changes"):
        assert (words in method) == (pilots == 2)
