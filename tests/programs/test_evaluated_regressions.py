"""Other sites score a fitted regression as statsmodels and scikit-learn score its pooled rows."""

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
import tomli_w
from scipy import special
from sklearn import metrics
from statsmodels.duration.hazard_regression import PHReg

from quorate.core.errors import DataError, RecipeError
from quorate.runs import run_folder
from quorate.runs.forecast import check_run
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import simulate
from quorate.statistics.results import read_study
from tests.engines.federation_lab import create_identities
from tests.runs.federation import table_sites
from tests.sites.disclosure.federation import Federation, format_recipe
from tests.sites.disclosure.operators import approve_requests


def draw_table(seed, rows=240):
    chance = np.random.default_rng(seed)
    table = pd.DataFrame({"age": chance.integers(30, 90, rows), "lab": chance.lognormal(0, 1, rows).round(2) + 0.1})
    table["ward"] = chance.choice(["a", "b", "c"], rows)
    table["sex"] = chance.choice(["f", "m"], rows)
    risk = (table.age - 60) / 30 + np.log(table.lab) / 2 + (table.ward == "b")
    table["died"] = (chance.random(rows) < special.expit(risk)).astype(int)
    table["cost"] = chance.lognormal(4 + risk / 2).round(2)
    table["days"] = chance.exponential(300 * np.exp(-risk)).round() + 1
    table.loc[:14, "lab"] = np.nan
    return table


OLD = draw_table(0)
NEW = [draw_table(seed) for seed in (1, 2, 3)]
POOLED = pd.concat(NEW).dropna()


def make_recipe(folder, program, task, workers=3, **tables):
    whole = {"workers": workers, "task": {"name": "table", **task}, "program": {"name": program}, **tables}
    return parse(tomli_w.dumps(whole), program, folder)


def run(recipe):
    where = recipe.folder / recipe.name
    simulate(recipe, recipe.workers, where, recipe.folder, more={run_folder.WITHOUT_REPORT: "a test"})
    return read_study(where)


def fit(folder, task, table=OLD, **study):
    table.to_csv(folder / "old.csv", index=False)
    return run(make_recipe(folder, "regression", {"file": "old.csv", **task}, 1, study=study))


def score(folder, tables=NEW, **task):
    for number, table in enumerate(tables):
        table.drop(columns="sex").to_csv(folder / f"new{number}.csv", index=False)
    recipe = make_recipe(folder, "evaluation", {"file": "new*.csv", "weights": "regression", **task}, len(tables))
    assert check_run(recipe, folder).refusal is None
    return run(recipe).validations[0]


def assert_logistic(found, formula, old=OLD, new=POOLED):
    risk = smf.logit(formula, old).fit(disp=0).predict(new)
    assert found.pooled.rows == len(new)
    assert found.pooled.measures["auc"].value == pytest.approx(metrics.roc_auc_score(new.died, risk), abs=0.002)
    assert found.pooled.measures["brier"].value == pytest.approx(metrics.brier_score_loss(new.died, risk), rel=1e-5)


def assert_cox(found, terms):
    def build_matrix(table):
        return smf.ols(f"days ~ {terms}", table).exog[:, 1:]

    old = OLD.dropna()
    coefficients = (
        PHReg(old.days, build_matrix(old), status=old.died, ties="efron").fit(method="bfgs", gtol=1e-7).params
    )
    pairs = []
    for table in (each.dropna() for each in NEW):
        risk = (build_matrix(table) @ coefficients).round(10)
        for row in np.flatnonzero(table.died):
            day = table.days.iloc[row]
            is_later = (table.days > day) | ((table.days == day) & (table.died == 0))
            pairs += list(np.sign(risk[row] - risk[is_later]) / 2 + 0.5)
    assert found.pooled.measures["concordance"].value == pytest.approx(np.mean(pairs), abs=1e-6)


@pytest.mark.slow
def test_a_formula_needs_only_its_own_columns(tmp_path):
    fit(tmp_path, {"formula": "died ~ age * ward + log(lab)"}, describe_by="sex")
    found = score(tmp_path, target="died")
    assert_logistic(found, "died ~ age * ward + np.log(lab)")
    assert not found.warnings
    with pytest.raises(RecipeError, match="leave out `formula`"):
        score(tmp_path, formula="died ~ age")


@pytest.mark.integration
def test_a_merged_category_keeps_the_effect_of_its_host(tmp_path):
    old = OLD.copy()
    old.loc[20:21, "ward"] = "d"
    fit(tmp_path, {"target": "died", "predictors": ["lab", "ward"], "categories": {"ward": list("abcd")}}, old)
    found = score(tmp_path, [each.replace({"ward": {"c": "d"}}) for each in NEW])
    assert_logistic(found, "died ~ lab + ward", old.replace({"ward": {"d": "c"}}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "outcome"),
    [
        ({"formula": "log(cost) ~ lab + ward"}, "np.log(cost)"),
        ({"target": "cost", "predictors": ["lab", "ward"]}, "cost"),
    ],
)
def test_linear_errors_are_on_the_scale_of_the_formula(tmp_path, task, outcome):
    fit(tmp_path, task)
    formula = f"{outcome} ~ lab + ward"
    rmse = metrics.root_mean_squared_error(smf.ols(formula, POOLED).endog, smf.ols(formula, OLD).fit().predict(POOLED))
    assert score(tmp_path, **task).pooled.measures["rmse"].value == pytest.approx(rmse, rel=1e-5)


@pytest.mark.integration
def test_a_cox_model_with_absolute_risks_gets_its_concordance(tmp_path):
    fit(tmp_path, {"target": "died", "time": "days", "predictors": ["lab", "ward"]}, risk_at=[100])
    assert_cox(score(tmp_path), "lab + ward")


@pytest.mark.integration
def test_a_copy_of_the_fitted_rows_is_pointed_out(tmp_path):
    fit(tmp_path, {"formula": "died ~ age"})
    assert "no external validation" in score(tmp_path, [OLD[::2], OLD[1::2]]).warnings[0]


@pytest.mark.slow
def test_clients_without_the_run_get_its_formula_from_the_server(tmp_path, monkeypatch):
    task = {"file": "new.csv", "target": "died", "weights": "regression"}
    of_client = make_recipe(tmp_path / "elsewhere", "evaluation", task)
    fit(tmp_path, {"formula": "Surv(days, died) ~ log(lab) + ward"})
    for number, table in enumerate(NEW):
        (tmp_path / f"s{number}").mkdir()
        table.to_csv(tmp_path / f"s{number}" / "new.csv", index=False)
    join = table_sites.run_client
    monkeypatch.setattr(table_sites, "run_client", lambda who, _, home, **more: join(who, of_client, home, **more))
    clients, server, _ = table_sites.federated(
        tmp_path, create_identities(tmp_path, 3), make_recipe(tmp_path, "evaluation", task)
    )
    assert not [each for each in (*clients, *server) if isinstance(each, Exception)]
    assert_cox(read_study(tmp_path / "run").validations[0], "np.log(lab) + ward")


@pytest.mark.slow
def test_sites_with_rules_score_a_regression_after_one_approval(tmp_path, monkeypatch):
    async def download(*arguments):
        return tmp_path / "regression" / "parameters.safetensors"

    fit(tmp_path, {"formula": "died ~ age + log(lab) + ward"})
    federation = Federation(tmp_path, [each.to_csv(index=False) for each in NEW])
    approve_requests(monkeypatch)
    monkeypatch.setattr("quorate.runs.federation.server_weights.download", download)
    outcome = federation.run(format_recipe({"weights": "../regression"}, {"name": "evaluation"}))
    assert outcome.state == "finished", outcome.why
    assert "true rows" in federation.places[0].site.load(outcome.id).request["True values"]
    assert_logistic(outcome.study.validations[0], "died ~ age + np.log(lab) + ward")


@pytest.mark.slow
def test_a_study_of_a_plan_is_scored_without_the_plan(tmp_path):
    OLD.to_csv(tmp_path / "old.csv", index=False)
    plan = {"name": "deaths", "file": "old.csv", "outcomes": ["died"], "terms": ["sex", "ward", "log(lab)"]}
    run(make_recipe(tmp_path, "regression", {"formula": "died ~ log(lab) + ward"}, 1, plan=plan))
    assert_logistic(score(tmp_path), "died ~ np.log(lab) + ward")


@pytest.mark.integration
def test_evaluation_names_its_complete_cases_and_unknown_categories(tmp_path):
    fit(tmp_path, {"formula": "died ~ lab + ward", "rows": {"lab": {"missing": False}}})
    with pytest.raises(DataError, match=r"`ward`: unknown categories in .*`first`\nhint: write values = \{first ="):
        score(tmp_path, [NEW[0], NEW[1].replace({"ward": {"a": "first"}})])
    validation = score(tmp_path, [NEW[0], NEW[1].assign(ward=["rare"] * 3 + list(NEW[1].ward[3:]))])
    facts = run_folder.read(tmp_path / "evaluation")
    assert facts["scored"] == "the complete cases among all their rows"
    assert "`ward`: unknown categories in 3 of 480 rows" in facts["data_warnings"][0]
    assert not any("fitted with `rows`" in each for each in validation.warnings)
