"""Analysis plans at real sites with rules: one approval, and what it does not cover."""

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf

from quorate.sites.home.site import Training
from quorate.sites.queue.recipes import load_queued_recipe
from quorate.sites.site import work
from tests.sites.disclosure.federation import FILE, Federation, format_recipe, without_private_defaults, write_table
from tests.sites.site.trial_tables import make_tables

PLAN = {
    "name": "trial: part 1",
    "file": FILE,
    "person": "id",
    "rows": {"age": {"min": 32}},
    "outcomes": ["sick", "log(cost)", "Surv(days, died)"],
    "events": {"died": "yes"},
    "terms": ["age", "arm * sex", "weight", "C(stage)"],
    "subgroups": ["sex", "I(age >= 60)"],
}


def format_study(formula, plan=PLAN, **task):
    return format_recipe({"formula": formula, **task}, {"name": "regression"}, **({"plan": plan} if plan else {}))


def offer(federation, text, site=0):
    """Let one site decide on a recipe, and return its record."""
    place = federation.places[site]
    id = f"f{len(place.site.trainings()):015x}"
    path = place.site.recipe(id)
    path.write_text(without_private_defaults(text))
    path.write_text(load_queued_recipe(path, id, len(federation.places)).to_toml())
    place.site.save(Training(id=id, name=f"study-{id}"))
    return decide_again(federation, id, site)


def decide_again(federation, id, site=0):
    work.decide(federation.places[site], id, federation.rules[site])
    return federation.places[site].site.load(id)


def approve(federation, text):
    for site, place in enumerate(federation.places):
        place.site.decide(offer(federation, text, site).id, False, who="Ada")


@pytest.mark.integration
@pytest.mark.parametrize("rule", ["ask", "rules"])
def test_one_approval_covers_waiting_studies_until_it_is_withdrawn(tmp_path, rule):
    federation = Federation(tmp_path, make_tables(), approve=rule)
    site = federation.places[0].site
    first = offer(federation, format_study("sick ~ age"))
    second = offer(federation, format_study("log(cost) ~ arm * sex"))
    assert (first.state, second.state, first.files) == ("asked", "asked", {})
    assert first.warning == first.request["True values"]
    assert "C(stage)" in first.request["Plan's terms"]

    site.decide(first.id, False, who="Ada")
    assert site.load(second.id).state == "offered"
    second = decide_again(federation, second.id)
    assert (second.state, second.approver) == ("accepted", "Ada")
    other = offer(federation, format_study("sick ~ age", PLAN | {"rows": {"age": {"min": 33}}}))
    assert other.state == "asked"
    assert second.name in other.warning

    site._withdraw_plan(first.id)
    assert decide_again(federation, first.id).state == "asked"


@pytest.mark.integration
@pytest.mark.parametrize("plan", [None, PLAN | {"terms": ["age", "I(age * 1000 + weight)"]}])
def test_term_outside_the_language_waits_before_data_are_read(tmp_path, plan):
    federation = Federation(tmp_path, make_tables(), similar_studies="allow")
    training = offer(federation, format_study("sick ~ age" if plan else "sick ~ I(age * 1000 + weight)", plan))
    assert (training.state, training.files) == ("asked", {})
    for text in (training.why, training.warning, training.request["Can expose a person"]):
        assert "mixes columns" in text
    assert ("counts rows" in training.request["People are counted"]) == (plan is None)


@pytest.mark.parametrize(
    ("site_file", "state"), [("", "refused"), ('[columns.id]\nfrom = "patient"', "asked")], ids=["other", "renamed"]
)
def test_person_of_the_plan_must_be_that_of_the_rules(tmp_path, site_file, state):
    federation = Federation(tmp_path, make_tables(), person="patient", site_file=site_file)
    assert offer(federation, format_study("sick ~ age")).state == state


def test_site_refuses_a_study_that_the_server_has_moved_out_of_its_plan(tmp_path):
    federation = Federation(tmp_path, make_tables())
    id = offer(federation, format_study("sick ~ age")).id
    path = federation.places[0].site.recipe(id)
    path.write_text(path.read_text().replace("sick ~ age", "sick ~ I(age >= 61)"))
    training = decide_again(federation, id)
    assert training.state == "refused"
    assert "does not have the term" in training.why


AGE, WEIGHT = {"age": {"min": 32}}, {"weight": {"min": 50}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "waits"),
    [
        ({"rows": AGE | WEIGHT}, {"rows": AGE | WEIGHT}, False),
        ({"rows": AGE | WEIGHT}, {"rows": WEIGHT | AGE}, True),
        ({}, {"group": "days"}, True),
        ({}, {"group": "id"}, False),
        ({}, {"formula": "sick ~ age * sex"}, False),
        ({"formula": "sick ~ age * sex"}, {}, False),
        ({"formula": "sick ~ age * sex"}, {"formula": "sick ~ age * arm"}, True),
    ],
)
def test_order_of_criteria_groups_and_products_are_questions(tmp_path, first, second, waits):
    federation = Federation(tmp_path, make_tables(), person="id")
    usual = {"formula": "sick ~ age + sex", "plan": None}
    assert offer(federation, format_study(**usual | first)).state == "accepted"
    assert offer(federation, format_study(**usual | second)).is_waiting == waits


@pytest.mark.slow
def test_models_of_a_plan_run_at_once_and_equal_statsmodels(tmp_path):
    tables = make_tables()
    rows = pd.DataFrame([row for table in tables for row in table]).dropna().query("age >= 32")
    federation = Federation(tmp_path, tables, approve="ask")
    approve(federation, format_study("sick ~ age"))
    rows = rows.assign(log_cost=np.log(rows["cost"]))
    women = rows.query("sex == 'female'")
    old = rows.query("age >= 60")
    for text, expected in [
        (format_study("sick ~ age + arm", subgroup={"sex": "female"}), smf.logit("sick ~ age + arm", women)),
        (format_study("log(cost) ~ age + arm * sex"), smf.ols("log_cost ~ age + arm * sex", rows)),
        (format_study("sick ~ age + C(stage)", subgroup={"I(age>=60)": True}), smf.logit("sick ~ age + C(stage)", old)),
    ]:
        outcome = federation.run(text)
        assert outcome.state == "finished", outcome.why
        age = next(each for each in outcome.study.regression.coefficients if each.term == "age")
        fit = expected.fit()
        assert (age.estimate, age.std_error) == pytest.approx((fit.params["age"], fit.bse["age"]), rel=1e-5)
        assert "complete in all of the plan's columns" in outcome.study.notes[0]

    write_table(federation.places[0].data / FILE, tables[0][1:])
    outcome = federation.run(format_study("sick ~ age"))
    assert "differ by 1 of" in federation.places[0].site.load(outcome.id).details


@pytest.mark.slow
def test_site_holds_another_coding_a_study_outside_the_plan_and_other_sites(tmp_path):
    federation = Federation(tmp_path, make_tables(4))
    site = federation.places[0].site
    plan = PLAN | {"person": ""}
    text = format_study("Surv(days, died) ~ age", plan)
    approve(federation, text)
    first = federation.run(text)
    assert first.state == "finished", first.why
    assert any("At 4 of 4 sites" in note and "count rows" in note for note in first.study.notes)
    assert offer(federation, format_study("sick ~ age", None)).is_waiting

    agreed = first.transcript.features
    merged = [each | {"categories": ["1"]} if each["name"] == "stage" else each for each in agreed]
    outcome = federation.run(format_study("Surv(days, died) ~ age", plan, features=merged))
    assert "the coding of `stage` is not" in site.load(outcome.id).details

    federation.places[3].site._withdraw_plan(first.id)
    outcome = federation.run(format_study("Surv(days, died) ~ sex", plan, features=agreed))
    assert "with other sites" in site.load(outcome.id).details


@pytest.mark.slow
def test_extreme_outcome_is_refused_even_if_the_criteria_leave_its_person_out(tmp_path):
    tables = make_tables()
    tables[0][0] |= {"age": 30, "days": 1_000_000_000}
    federation = Federation(tmp_path, tables)
    approve(federation, format_study("sick ~ age"))
    assert "outcomes together single out" in federation.run(format_study("sick ~ age")).why


@pytest.mark.slow
def test_a_column_of_the_plan_may_be_constant_at_one_site(tmp_path):
    tables = make_tables(4)
    for row in tables[0]:
        row["stage"] = 1
    federation = Federation(tmp_path, tables)
    approve(federation, format_study("sick ~ age"))
    assert federation.run(format_study("sick ~ age")).state == "finished"
    assert offer(federation, format_study("sick ~ arm")).state == "accepted"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "study", "hint"),
    [({"subgroup": {"sex": "femal"}}, {}, "did you mean `female`"), ({}, {"curves_by": "age"}, "write C(age)")],
)
def test_setting_that_does_not_fit_the_columns_fails_at_the_server(tmp_path, task, study, hint):
    federation = Federation(tmp_path, make_tables())
    text = format_recipe({"formula": "Surv(days, died) ~ age", **task}, {"name": "regression"}, plan=PLAN, study=study)
    approve(federation, text)
    for _ in range(2):  # the second offer is compared with the site's memory
        outcome = federation.run(text)
        assert hint in outcome.why
        assert "similar_studies" not in outcome.why
