"""One person who lies far beyond the people of all sites is limited to the values of others."""

from dataclasses import replace

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression

from quorate._disclosure.answers.exits import Grid, _Series
from quorate._disclosure.answers.model_rows import ModelView
from quorate._disclosure.overlaps.plans import describe_coding
from quorate._disclosure.screening.plan_tests import build_scope
from quorate._disclosure.screening.recoding import Recoding
from quorate._disclosure.screening.tails import count_tails
from quorate._disclosure.screening.top_coding import find_bounds
from quorate.core.errors import RecipeError
from quorate.core.settings import PrivacySettings, StudySettings
from quorate.privacy.secure_aggregation._vaults import SimulatedSecrets
from quorate.statistics.regression.plan import plan_regression
from quorate.tasks._formula.parsing import parse_formula
from quorate.tasks.records import Records, Variable
from tests.sites.disclosure.federation import FILE, Federation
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
    ("ages", "ends"),
    [
        ((91,), (False, False)),
        ((94,), (False, True)),
        ((16,), (True, False)),
        ((97, 88), (False, False)),
        ((97, 50, 50, 88), (False, False)),
        ((125, 97), (False, True)),
    ],
)
def test_end_is_limited_unless_some_site_has_a_neighbour(ages, ends):
    screening = make_wards(*ages).screen()
    assert screening.recoding.is_limited[:2] == ends
    assert ("Each site limits `age`" in " ".join(screening.warnings)) == any(ends)


def test_person_is_not_their_own_neighbour():
    wards = make_wards(97, 50, 50, 96)
    wards.person[3] = 0
    assert wards.screen().recoding.is_limited[1]


def test_model_is_that_of_the_limited_values():
    wards = make_wards(97)
    wards.screen(formula=parse_formula("died ~ age"))
    third_highest = np.sort(wards.age.reshape(-1, 3), axis=0)[-3]
    limited = np.minimum(wards.age, third_highest[wards.site])
    expected = LogisticRegression(C=1e12, solver="newton-cholesky", tol=1e-12).fit(limited[:, None], wards.died)
    intercept, age = wards.summarize().coefficients
    assert (intercept.note, age.note) == ("", "extreme values are limited")
    assert age.estimate == pytest.approx(expected.coef_[0, 0], rel=1e-6)


@pytest.mark.parametrize(("terms", "is_limited"), [("log(age)", False), ("I(age > 60)", True), ("poly(age, 2)", True)])
def test_gap_is_measured_on_the_scale_of_the_model(terms, is_limited):
    screening = make_wards(97).screen(formula=parse_formula(f"died ~ {terms}"))
    assert screening.recoding.is_limited[1] == is_limited


@pytest.mark.parametrize(
    ("terms", "by_group", "is_tested"), [("age + job", False, False), ("age * job", False, True), ("age", True, True)]
)
def test_linear_model_is_tested_only_if_it_has_squares_by_category(terms, by_group, is_tested):
    schema = replace(SCHEMA, target=Variable("cost"), event=None, _formula=parse_formula(f"cost ~ {terms}"))
    scope = build_scope(*plan_regression(schema, {}, StudySettings(), 3), by_group)
    site = make_wards(97)._build_site(0, RULES, SimulatedSecrets(3, PrivacySettings()))
    site = Recoding.begin(schema, RULES).apply(schema, site)
    assert count_tails(scope, site, site.train, site.train).is_required.any() == is_tested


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


@pytest.mark.parametrize("ages", [(97,), (97, 88)])
def test_verdict_does_not_tell_whether_a_filter_keeps_the_person(ages):
    wards = make_wards(*ages)
    wards.is_selected = np.arange(ROWS) != 0
    assert wards.screen().recoding.is_limited[1] == (len(ages) == 1)


def test_filter_that_removes_the_neighbour_leaves_the_person_alone():
    wards = make_wards(97, 50, 50, 96)
    wards.is_selected = np.arange(ROWS) != 3
    assert wards.screen().recoding.is_limited[1]


def test_rules_and_plans_can_keep_the_extremes():
    assert not any(make_wards(97).screen(replace(RULES, max_leverage=1)).recoding.is_limited)
    exact = screen_in_plan(make_wards(97), "died ~ age", exact_extremes=["age"])
    limited = screen_in_plan(make_wards(97), "died ~ dose")
    assert (exact.is_limited[1], limited.is_limited[1]) == (False, True)
    assert describe_coding(SCHEMA, exact) != describe_coding(SCHEMA, limited)
    with pytest.raises(RecipeError, match="neither in a term"):
        screen_in_plan(make_wards(97), "died ~ age", exact_extremes=["agge"])


@pytest.mark.parametrize(("rows", "largest_cluster"), [(3, 3), (4, 2)])
def test_person_with_twice_the_rows_of_anybody_is_split(rows, largest_cluster):
    wards = make_wards()
    wards.person = np.arange(ROWS) // 6 * 3 + wards.site
    wards.person[: 3 * rows : 3] = 0
    screening = wards.screen()
    assert ("Robust errors may be too low" in " ".join(screening.warnings)) == (rows == 4)
    site = wards.sites[0]
    site = replace(site, train=replace(site.train, person=site.train.counted))
    data = ModelView(wards.scope.design).read(screening.recoding.apply(wards.scope.schema, site), {})
    assert np.bincount(data.clusters).max() == largest_cluster


def test_incomplete_rows_set_no_limit():
    values = np.array([[1, 0], [2, 0], [3, 0], [9, 0], [9, np.nan], [9, 0]])
    rows = np.arange(6)
    records = Records(values, np.zeros(6), np.append(np.ones(5), np.nan), rows, rows)
    assert find_bounds(records, [False, True, False, False, False], 3).highest.tolist() == [2, np.inf]


@pytest.mark.integration
@pytest.mark.parametrize(("oldest", "state"), [(80, "finished"), (97, "refused")])
def test_unchanged_values_do_not_follow_limited_ones(tmp_path, oldest, state):
    wards = make_wards(oldest)
    rows = [{"age": round(age), "died": int(died)} for age, died in zip(wards.age, wards.died, strict=True)]
    federation = Federation(tmp_path, [rows[site::3] for site in range(3)])
    recipe = '[program]\nname = "regression"\n[privacy]\nsecure_aggregation = true\n[task]\nname = "table"\n'
    plan = f'[plan]\nname = "p"\nfile = "{FILE}"\noutcomes = ["died"]\nterms = "age"\nexact_extremes = ["age"]'
    assert federation.run(f'{recipe}file = "{FILE}"\nformula = "died ~ age"').state == "finished"
    second = federation.run(f'{recipe}file = "{FILE}"\nformula = "age ~ died"')
    assert second.state == state, second.why
    assert "keeps the extremes of `age`" in federation.run(f'{recipe}formula = "died ~ age"\n{plan}').why
