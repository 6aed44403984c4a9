"""A study of a table with heavy tails is exact or withheld, and only an operator who was told releases it."""

import json
import shlex

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from sklearn.metrics import brier_score_loss, roc_auc_score

from benchmarks.support.pooled_study import MAX_ERRORS, measure_errors
from quorate.runs import run_folder
from quorate.runs.report.study.performance_file import write_performance
from quorate.sites.site import work
from quorate.sites.site.event_log import format_events, select_events
from quorate.statistics.disclosure.screening import queries
from quorate.statistics.screening.notes import NO_MEDIANS
from tests.commands import call
from tests.sites.disclosure.federation import FILE, Federation, format_recipe

ROWS = 300
OUTCOMES = {"linear": "cost", "logistic": "died", "poisson": "visits", "cox": "Surv(days, died)"}
TERMS = ("lab + age", "log(lab + 1) + sex", "lab * sex", "lab + age + sex")
PLAN = {"name": "p", "file": FILE, "outcomes": ["died"], "terms": ["lab", "age"]}


def draw_table(chance):
    tails = [chance.lognormal(0, chance.uniform(0.3, 2), ROWS), chance.pareto(chance.uniform(1, 4), ROWS)]
    lab = tails[chance.integers(2)].round(2)
    if chance.random() < 0.3:
        lab[0] += 0.001
    effect = (1 + lab) ** 0.3
    columns = {
        "lab": lab.round(3),
        "age": chance.integers(30, 90, ROWS),
        "sex": chance.choice(["female", "male"], ROWS),
        "cost": (effect * chance.lognormal(4, 1.5, ROWS)).round(),
        "died": chance.binomial(1, effect / (1 + effect)),
        "visits": chance.poisson(6 * effect),
        "days": np.ceil(chance.exponential(400 / effect)),
    }
    return pd.DataFrame(columns).assign(site=np.arange(ROWS) % 3)


def connect(folder, rows):
    return Federation(folder, [own.drop(columns="site").to_csv(index=False) for _, own in rows.groupby("site")])


def decide(federation, outcome, refuse=False):
    for place in federation.places:
        place.site.decide(outcome.id, refuse, who="operator")


def assert_exact(outcome, rows, formula):
    assert outcome.state == "finished", outcome.why
    errors = measure_errors(outcome.study, rows, formula)
    assert all(error <= MAX_ERRORS[kind] for kind, error in errors.items()), errors


def assert_withheld(outcome):
    assert outcome.study is None
    assert "operator approves" in outcome.why
    assert all(each.statistic.name.startswith("screening.") for each in outcome.transcript.queries)


@pytest.fixture
def rows():
    return draw_table(np.random.default_rng(0)).assign(lab=np.append(200, np.arange(1, ROWS) % 11))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_drawn_study_is_exact_or_withheld_until_all_operators_approve(tmp_path, seed):
    chance = np.random.default_rng(seed)
    rows = draw_table(chance)
    family = list(OUTCOMES)[seed % len(OUTCOMES)]
    formula = f"{OUTCOMES[family]} ~ {chance.choice(TERMS)}"
    study = {"medians": bool(chance.random() < 0.25)}
    recipe = format_recipe({"formula": formula}, {"name": "regression", "family": family}, study=study)
    federation = connect(tmp_path, rows)
    outcome = federation.run(recipe)
    if outcome.state != "finished":
        assert_withheld(outcome)
        decide(federation, outcome)
        outcome = federation.run(recipe)
    assert_exact(outcome, rows, formula)


def approve_as_0_6(federation, recipe):
    """Approve a recipe's plan at all sites, at the second one as version 0.6 did; return that site."""
    asked = federation.run(recipe)
    decide(federation, asked)
    site = federation.places[1].site
    (path,) = (site.home / "plans").iterdir()
    path.write_text(json.dumps({"by": "operator", "time": "", "training": asked.id}))
    return site


def approve_as_logged(federation, monkeypatch):
    """Run the command that each site's log has for withheld results."""
    for place in federation.places:
        questions = [each["text"] for each in place.site.events() if "are withheld, as they need" in each["text"]]
        for command in {each.partition("once it has ended: quorate ")[2] for each in questions[-1:]}:
            assert call(monkeypatch, *shlex.split(command)) == 0


def assert_true_metrics(outcome, rows, formula):
    predicted = smf.logit(formula, rows).fit(disp=False).predict(rows)
    measures = outcome.study.validations[0].pooled.measures
    assert measures["brier"].value == pytest.approx(brier_score_loss(rows.died, predicted), rel=1e-5)
    assert measures["auc"].value == pytest.approx(roc_auc_score(rows.died, predicted), abs=0.002)


@pytest.mark.slow
def test_plan_that_one_site_has_approved_under_0_6_asks_there_once_more(tmp_path, rows):
    federation = connect(tmp_path, rows)
    first, second = (
        format_recipe({"formula": f"died ~ {each}"}, {"name": "regression"}, plan=PLAN) for each in ("age", "lab")
    )
    site = approve_as_0_6(federation, first)
    asked = federation.run(first)
    assert [state for state, _ in asked.transcript.decisions] == ["accepted", "asked", "accepted"]
    assert "can work out that value" in site.load(asked.id).warning
    site.save(site.load(asked.id).model_copy(update={"state": "asked"}))  # the server still offers it
    site.decide(asked.id, False, who="operator")
    outcome = federation.run(second)
    assert_exact(outcome, rows, "died ~ lab")
    assert_true_metrics(outcome, rows, "died ~ lab")


@pytest.mark.slow
def test_operator_who_refuses_to_extend_a_plan_of_0_6_is_not_asked_before_its_next_study(tmp_path, rows, monkeypatch):
    rows = rows.assign(lab=np.arange(ROWS) % 11)
    federation = connect(tmp_path, rows)
    recipe = format_recipe({"formula": "died ~ age"}, {"name": "regression"}, plan=PLAN)
    site = approve_as_0_6(federation, recipe)
    asked = federation.run(recipe)
    site.save(site.load(asked.id).model_copy(update={"state": "asked"}))  # the server still offers it
    assert "a repetition runs without metrics" in site.decide(asked.id, True, who="operator").why
    outcome = federation.run(recipe)
    assert_exact(outcome, rows, "died ~ age")
    assert not outcome.study.validations[0].pooled.measures

    approve_as_logged(federation, monkeypatch)
    assert_true_metrics(federation.run(recipe), rows, "died ~ age")


@pytest.mark.slow
def test_unattended_sites_finish_a_study_and_ask_once_for_its_metrics(tmp_path, rows, monkeypatch):
    federation = connect(tmp_path, rows)
    recipe = format_recipe({"formula": "died ~ age"}, {"name": "regression"}, study={"folds": 2})
    outcome = federation.run(recipe)
    assert_exact(outcome, rows, "died ~ age")
    assert all("`quorate federation approve`" in each.pooled.note for each in outcome.study.validations)
    write_performance(outcome.folder)
    assert "`quorate federation approve`" in (outcome.folder / "performance.csv").read_text()

    approve_as_logged(federation, monkeypatch)
    repeated = federation.run(recipe)
    assert_true_metrics(repeated, rows, "died ~ age")
    assert "auc" in repeated.study.validations[1].pooled.measures
    assert all(place.site.load(repeated.id).withheld_results is None for place in federation.places)


@pytest.mark.slow
def test_unattended_sites_finish_a_training_and_ask_once_for_its_metrics(tmp_path, rows, monkeypatch):
    federation = connect(tmp_path, rows)
    task = {"target": "died", "predictors": ["age"], "model": "linear", "test": 0.3}
    recipe = format_recipe(task, {"name": "federated", "rounds": 1}, optimizer={"name": "sgd", "lr": 0.1})
    outcome = federation.run(recipe)
    assert (outcome.state, outcome.study) == ("finished", None)
    assert "`quorate federation approve`" in " ".join(run_folder.read(outcome.folder)["evaluation"]["notes"])

    approve_as_logged(federation, monkeypatch)
    assert "auc" in federation.run(recipe).study.validations[0].pooled.measures


@pytest.mark.slow
def test_study_that_cannot_wait_for_true_values_loses_only_its_medians_until_they_are_approved(
    tmp_path, rows, monkeypatch
):
    monkeypatch.setattr(queries, "MAY_APPROVE", queries.RULES_OF_0_6)  # as in the stored answers of 0.6
    federation = connect(tmp_path, rows)
    recipe = format_recipe({"formula": "died ~ age"}, {"name": "regression"}, study={"medians": True})

    def find_quartiles(study):
        return next(row.cells[0].quartiles for row in study.cohort.rows if row.variable == "age")

    study = federation.run(recipe).study
    assert find_quartiles(study) is None
    assert NO_MEDIANS in study.notes

    approve_as_logged(federation, monkeypatch)
    assert find_quartiles(federation.run(recipe).study) == pytest.approx(np.quantile(rows.age, [0.25, 0.5, 0.75]))


@pytest.mark.slow
def test_study_that_began_with_sites_of_0_6_runs_once_its_extreme_value_is_excluded(tmp_path, rows, monkeypatch):
    monkeypatch.setattr(queries, "MAY_APPROVE", queries.RULES_OF_0_6)
    rows = rows.assign(lab=rows.lab.clip(upper=25))
    federation = connect(tmp_path, rows)
    federation.rules = [each.model_copy(update={"similar_studies": "allow"}) for each in federation.rules]
    task = {"formula": "died ~ lab"}
    assert "exclude such values with `rows`" in federation.run(format_recipe(task, {"name": "regression"})).why
    outcome = federation.run(format_recipe(task | {"rows": {"lab": {"max": 20}}}, {"name": "regression"}))
    assert_exact(outcome, rows[rows.lab <= 20], task["formula"])


@pytest.mark.integration
def test_run_that_a_person_has_approved_under_0_6_asks_once_more(tmp_path, rows):
    federation = connect(tmp_path, rows)
    rules = federation.rules[0].model_copy(update={"approve": "ask"})
    federation.rules[0] = rules
    place = federation.places[0]
    id = federation.run(format_recipe({"formula": "died ~ age"}, {"name": "regression"})).id
    place.site.save(place.site.load(id).model_copy(update={"approved_by": "Ada", "true_values": ""}))
    work.decide(place, id, rules)
    assert "asks once more" in place.site.load(id).why
    place.site.decide(id, False, who="Ada")
    work.decide(place, id, rules)
    assert place.site.load(id).state == "accepted"


@pytest.mark.parametrize("is_logged", [False, True])
def test_log_shows_the_question_once(tmp_path, rows, is_logged):
    federation = connect(tmp_path, rows)
    id = federation.run(format_recipe({"formula": "died ~ age"}, {"name": "regression"}, plan=PLAN)).id
    site = federation.places[0].site
    training = site.load(id).model_copy(update={"state": "asked"})
    site.save(training)
    if is_logged:
        site.note(training.warning, id)
    site.note("waits for you", id)
    assert "".join(format_events(site, select_events(site, 0, False))).count("can work out that value") == 1


@pytest.mark.slow
def test_operator_who_refuses_true_values_can_approve_the_remedy_without_them(tmp_path, rows):
    federation = connect(tmp_path, rows)
    site = federation.places[0].site
    task = {"formula": "died ~ log(lab + 1)"}
    held = federation.run(format_recipe(task, {"name": "regression"}))
    assert_withheld(held)
    decide(federation, held, refuse=True)
    assert "`rows`" in site.load(held.id).why

    recipe = format_recipe(task | {"rows": {"lab": {"max": 20}}}, {"name": "regression"})
    similar = federation.run(recipe)
    assert "True values" not in site.load(similar.id).overlap.covers
    decide(federation, similar)
    assert_exact(federation.run(recipe), rows[rows.lab <= 20], task["formula"])


@pytest.mark.promise
def test_the_metrics_of_the_only_site_that_has_approved_stay_masked(tmp_path, rows):
    federation = connect(tmp_path, rows)
    federation.rules[0] = federation.rules[0].model_copy(update={"min_cell": 1})  # which needs no approval
    outcome = federation.run(format_recipe({"formula": "died ~ age"}, {"name": "regression"}))
    assert outcome.state == "finished", outcome.why
    queries = [each for each in outcome.transcript.queries if ".apparent." in each.statistic.name]
    assert queries
    assert all(np.isnan(total).all() for each in queries for total in each.total.values())


@pytest.mark.slow
@pytest.mark.parametrize("task", [{"formula": "died ~ age + rare"}, {"target": "died", "predictors": ["age", "rare"]}])
def test_model_that_loses_a_named_predictor_needs_consent_and_says_so(tmp_path, rows, task):
    federation = connect(tmp_path, rows.assign(rare=(np.arange(ROWS) < 3).astype(int)))
    recipe = format_recipe(task, {"name": "regression"})
    assert 'accept = ["rare: left out"]' in federation.run(recipe).why
    regression = federation.run(f'{recipe}\n[study]\naccept = ["rare: left out"]\n').study.regression
    _, age, rare = regression.coefficients
    assert age.estimate == pytest.approx(smf.logit("died ~ age", rows).fit(disp=False).params["age"], rel=1e-5)
    assert (rare.estimate, rare.note) == (None, "left out to protect a few people")
    assert any("`rare` is left out" in each for each in regression.warnings)
    assert "no estimate is adjusted for it" in regression.method


@pytest.mark.slow
def test_model_that_would_lose_its_offset_is_withheld(tmp_path, rows):
    federation = connect(tmp_path, rows.assign(rare=1 + (np.arange(ROWS) < 3)))
    program = {"name": "regression", "family": "poisson"}
    outcome = federation.run(format_recipe({"formula": "visits ~ age + offset(log(rare))"}, program))
    assert outcome.study is None
    assert "offset" in outcome.why


@pytest.mark.slow
def test_dropped_column_of_a_plan_changes_no_model_without_it(tmp_path, rows):
    federation = connect(tmp_path, rows.assign(rare=(np.arange(ROWS) < 3).astype(int)))
    recipe = format_recipe({"formula": "died ~ age"}, {"name": "regression"}, plan=PLAN | {"terms": ["age", "rare"]})
    decide(federation, federation.run(recipe))
    outcome = federation.run(recipe)
    assert_exact(outcome, rows, "died ~ age")
    assert "rare`" not in outcome.study.regression.method
