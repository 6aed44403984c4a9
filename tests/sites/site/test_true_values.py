"""A study of a table with heavy tails is exact or withheld, and only an operator who was told releases it."""

import json

import numpy as np
import pandas as pd
import pytest

from benchmarks.support.pooled_study import MAX_ERRORS, measure_errors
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


def test_plan_that_one_site_has_approved_under_0_6_asks_there_once_more(tmp_path, rows):
    federation = connect(tmp_path, rows)
    first, second = (
        format_recipe({"formula": f"died ~ {each}"}, {"name": "regression"}, plan=PLAN) for each in ("age", "lab")
    )
    site = federation.places[1].site
    asked = federation.run(first)
    assert "can work out that value" in site.load(asked.id).warning
    decide(federation, asked)
    (path,) = (site.home / "plans").iterdir()
    path.write_text(json.dumps({"by": "operator", "time": "", "training": asked.id}))

    held = federation.run(first)
    assert_withheld(held)
    assert "can work out that value" in site.load(held.id).details
    site.decide(held.id, False, who="operator")
    assert_exact(federation.run(second), rows, "died ~ lab")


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


def test_the_metrics_of_the_only_site_that_has_approved_stay_masked(tmp_path, rows):
    federation = connect(tmp_path, rows)
    federation.rules[0] = federation.rules[0].model_copy(update={"min_cell": 1})  # which needs no approval
    outcome = federation.run(format_recipe({"formula": "died ~ age"}, {"name": "regression"}))
    assert outcome.state == "finished", outcome.why
    queries = [each for each in outcome.transcript.queries if ".apparent." in each.statistic.name]
    assert queries
    assert all(np.isnan(total).all() for each in queries for total in each.total.values())


@pytest.mark.parametrize("task", [{"formula": "died ~ age + rare"}, {"target": "died", "predictors": ["age", "rare"]}])
def test_model_is_withheld_instead_of_losing_a_named_predictor(tmp_path, rows, task):
    federation = connect(tmp_path, rows.assign(rare=(np.arange(ROWS) < 3).astype(int)))
    outcome = federation.run(format_recipe(task, {"name": "regression"}))
    assert outcome.study is None
    assert "the model is withheld: `rare` can't be used" in outcome.why


def test_dropped_column_of_a_plan_withholds_no_model_without_it(tmp_path, rows):
    federation = connect(tmp_path, rows.assign(rare=(np.arange(ROWS) < 3).astype(int)))
    recipe = format_recipe({"formula": "died ~ age"}, {"name": "regression"}, plan=PLAN | {"terms": ["age", "rare"]})
    decide(federation, federation.run(recipe))
    outcome = federation.run(recipe)
    assert_exact(outcome, rows, "died ~ age")
    assert "rare`" not in outcome.study.regression.method
