"""The program `regression` from files to coefficients and predictions, against statsmodels."""

import io
import json
from pathlib import Path

import numpy as np
import polars as pl
import pytest
import tomli_w

from quorate.federated.statistics.rounds import StatisticsUnavailable
from quorate.statistics.results import read_study
from tests.commands import call, refusal
from tests.statistics.regression.studies import FAMILIES, TRUTH, simulate

pytestmark = pytest.mark.integration
SITES = ("north", "south", "west")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("QUORATE_DATA", str(tmp_path))
    monkeypatch.setattr("quorate.runs.run_folder.write_report", lambda folders, path: None)


def write(family="logistic", task=(), program=(), **tables):
    """Write a file for each of three sites, and a recipe that leaves the family open; return the rows."""
    table = simulate(family)
    y = np.where(table.y, "yes", "no") if family in ("logistic", "cox") else table.y
    rows = pl.DataFrame({**table.columns, "ward": np.array(list("abc"))[table.columns["ward"].astype(int)], "y": y})
    rows = rows if table.time is None else rows.with_columns(days=table.time)
    for number, site in enumerate(SITES):
        rows.filter(table.site == number).write_csv(f"{site}.csv")
    rows.write_parquet("all.parquet")
    if family == "poisson":
        Path("site.toml").write_text('[columns.y]\nkind = "number"')
    task = {
        "name": "table",
        "file": "*.csv",
        "target": "y",
        **({} if table.time is None else {"time": "days"}),
        **dict(task),
    }
    recipe = {"workers": 3, "task": task, "program": {"name": "regression", **dict(program)}, **tables}
    Path("recipe.toml").write_text(tomli_w.dumps(recipe))
    return table


def assert_coefficients(expected):
    found = pl.read_csv("run/coefficients.csv")
    np.testing.assert_allclose(found["estimate"], expected.params, rtol=1e-6)
    np.testing.assert_allclose(found["std_error"], expected.bse, rtol=1e-6)


def predict(monkeypatch, capsys, file="all.parquet"):
    capsys.readouterr()
    assert call(monkeypatch, "predict", "run", file) == 0
    out, err = capsys.readouterr()
    return pl.read_csv(io.StringIO(out)), err


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_a_run_has_the_coefficients_and_predictions_of_statsmodels(family, monkeypatch, capsys):
    table = write(family, study={"folds": 3, "leave_one_site_out": True})
    assert call(monkeypatch, "run", "recipe.toml", "--out", "run", "--json") == 0
    out, err = capsys.readouterr()
    expected, result, study = table.by_statsmodels(), json.loads(out.splitlines()[-1]), read_study(Path("run"))
    assert_coefficients(expected)
    assert "this follows from the target" in out + err
    assert (result["regression"]["family"], result["regression"]["rows"]) == (family, 400)
    assert result["steps"] <= 10
    assert sorted(study.sites.values()) == list(SITES)
    assert study.cohort is not None
    designs = {each.design: len(each.gains) for each in study.validations}
    assert designs == {"apparent": 0, "cross_validation": 3, "leave_one_site_out": 0}

    eta = table.matrix() @ expected.params[-4:] + (family != "cox") * expected.params[0]
    found, _ = predict(monkeypatch, capsys)
    if family == "logistic":
        np.testing.assert_allclose(found["event_probability"], expected.predict(), rtol=1e-5)
    else:
        np.testing.assert_allclose(
            found["prediction"], eta if family == "linear" else np.exp(eta), rtol=1e-5, atol=1e-6
        )


def test_the_validation_without_each_site_equals_scikit_learn(monkeypatch):
    from sklearn.metrics import roc_auc_score

    table = write(study={"leave_one_site_out": True})
    assert call(monkeypatch, "run", "recipe.toml", "--out", "run") == 0
    x, scores = np.c_[np.ones(400), table.matrix()], np.zeros(400)
    for site in range(3):
        scores[table.site == site] = table.by_statsmodels(rows=table.site != site).predict(x[table.site == site])
    found = read_study(Path("run")).validations[-1]
    by_site = [roc_auc_score(table.y[table.site == site], scores[table.site == site]) for site in range(3)]
    assert found.pooled.measures["auc"].value == pytest.approx(np.mean(by_site), abs=0.001)
    together = float(found.method.partition("all predictions have an AUC of ")[2][:5])
    assert together == pytest.approx(roc_auc_score(table.y, scores), abs=0.002)
    assert all(each.difference is not None for each in found.gains.values())


def test_predictions_have_the_mean_site_effect_and_say_what_replaces_missing_values(monkeypatch, capsys):
    table = write("linear", program={"site_effects": True})
    assert call(monkeypatch, "run", "recipe.toml", "--out", "run") == 0
    sites = table.site[:, None] == [1, 2]
    fitted = table.by_statsmodels(np.c_[table.matrix(), sites])
    Path("new.txt").write_text("age,year,ward\n60,2020,b\n60,2020,\n")
    found, notes = predict(monkeypatch, capsys, "new.txt")
    wards = [[1, 0], table.matrix()[:, 2:].mean(axis=0)]
    expected = [fitted.params @ [1, 60, 2020, *each, *sites.mean(axis=0)] for each in wards]
    np.testing.assert_allclose(found["prediction"], expected, atol=1e-5)
    assert "for the average site" in notes
    assert "`ward`: the average effect of its categories replaces missing values in 1 of 2 rows" in notes


def test_the_average_site_is_not_predicted_for_rows_that_name_theirs(monkeypatch, capsys):
    table = write("linear", task={"file": "all.parquet", "owner": "clinic"}, program={"site_effects": True})
    pl.read_parquet("all.parquet").with_columns(clinic=np.array(SITES)[table.site]).write_parquet("all.parquet")
    assert call(monkeypatch, "run", "recipe.toml", "--out", "run") == 0
    assert call(monkeypatch, "predict", "run", "all.parquet") != 0
    assert "the new rows name their site in `clinic`" in capsys.readouterr().err
    assert len(predict(monkeypatch, capsys, f"{SITES[0]}.csv")[0]) == 134


def test_a_fit_that_has_not_converged_predicts_only_on_request(monkeypatch, capsys):
    write(program={"max_rounds": 3})
    assert call(monkeypatch, "run", "recipe.toml", "--out", "run") == 0
    assert "has not converged" in refusal(monkeypatch, capsys, "predict", "run", "all.parquet")
    assert call(monkeypatch, "predict", "run", "all.parquet", "--accept", "unfinished") == 0


def test_a_study_does_not_go_on_without_the_checks_of_its_data(monkeypatch, capsys):
    def check_data(*arguments):
        yield from ()
        raise StatisticsUnavailable("a site has not answered")

    monkeypatch.setattr("quorate.programs.regression.check_data", check_data)
    write()
    assert "a site has not answered" in refusal(monkeypatch, capsys, "run", "recipe.toml", "--out", "run")


def test_a_single_table_is_one_site_and_may_have_test_rows(monkeypatch):
    write(task={"file": "all.parquet", "test": 0.25}, workers=1)
    assert call(monkeypatch, "run", "recipe.toml", "--out", "run") == 0
    study = read_study(Path("run"))
    assert [(each.design, each.pooled.rows) for each in study.validations] == [("apparent", 300), ("held_out", 100)]


def test_random_shards_are_called_so_and_names_cannot_inject_formulas(monkeypatch, capsys):
    write(task={"file": "all.parquet"}, partition={"name": "iid"})
    pl.read_parquet("all.parquet").rename({"age": "=age"}).write_parquet("all.parquet")
    assert call(monkeypatch, "run", "recipe.toml", "--out", "run") == 0
    assert "The 3 sites are not real" in read_study(Path("run")).notes[0]
    assert pl.read_csv("run/coefficients.csv")["term"].to_list() == ["(intercept)", "'=age", *list(TRUTH)[1:]]


def test_check_forecasts_the_rounds(monkeypatch, capsys):
    write(privacy={"secure_aggregation": True})
    assert call(monkeypatch, "check", "recipe.toml", "--json") == 0
    lines = dict(json.loads(capsys.readouterr().out.splitlines()[-1])["lines"])
    assert "the fit takes" in lines["forecast"]
    assert lines["model"].startswith("logistic regression of `y` = `yes`")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"optimizer": {"name": "sgd", "lr": 0.1}}, "no use for [optimizer]"),
        ({"aggregator": {"name": "median", "f": 1}}, "no use for [aggregator]"),
        ({"early_stopping": {"metric": "loss"}}, "no use for [early_stopping]"),
        ({"privacy": {"secure_aggregation": True, "bits": 16}}, "no use for `bits`"),
        ({"task": {"model": "mlp"}}, "no use for `model`"),
        ({"task": {"name": "digits"}}, "needs the columns of the task `table`"),
        ({"task": {"file": "all.parquet"}}, "the rows here belong to 1 site"),
        ({"workers": 2}, "the rows here belong to 3 sites"),
        ({"program": {"reference": {"ward": "d"}}}, "has no category `d`"),
        ({"program": {"study": {}}}, "`study`"),
        ({"study": {"folds": 1}}, "at least 2 folds"),
    ],
)
def test_check_and_run_refuse_the_same(changes, says, monkeypatch, capsys):
    write(**changes)
    for command in (["check"], ["run"], ["run", "--workers", changes.get("workers", 3)]):
        assert says in refusal(monkeypatch, capsys, *command, "recipe.toml")


@pytest.mark.parametrize(
    "command", [["advise"], ["attack"], ["audit"], ["measure", "--workers", 3], ["flower", "init", "app"]]
)
def test_commands_about_trainings_refuse_it(command, monkeypatch, capsys):
    write()
    assert "needs a model that is trained by steps" in refusal(monkeypatch, capsys, *command, "recipe.toml")


@pytest.mark.slow
@pytest.mark.processes
def test_real_processes_with_secure_aggregation_equal_statsmodels(monkeypatch):
    table = write("cox", privacy={"secure_aggregation": True})
    assert call(monkeypatch, "run", "recipe.toml", "--workers", 3, "--out", "run") == 0
    assert_coefficients(table.by_statsmodels())
    assert sorted(read_study(Path("run")).sites.values()) == list(SITES)


def change(expression, sites=SITES):
    for site in sites:
        pl.read_csv(f"{site}.csv").with_columns(expression).write_csv(f"{site}.csv")


def fit(monkeypatch):
    assert call(monkeypatch, "run", "recipe.toml", "--out", "run") == 0
    return json.loads(Path("run/run.json").read_text())


def test_listed_codes_are_categories(monkeypatch):
    table = write(task={"categories": {"ward": ["1", "2", "3"]}})
    change(pl.col("ward").replace_strict({"a": 1, "b": 2, "c": 3}))
    fit(monkeypatch)
    assert_coefficients(table.by_statsmodels())


def test_files_with_units_that_have_no_conversion_are_refused(monkeypatch, capsys):
    write()
    change(pl.format("{} mg/dL", pl.col("age").round(1)), SITES[:2])
    change(pl.format("{} umol/L", pl.col("age").round(1)), SITES[2:])
    assert "`age` has the unit `umol/L`, but `mg/dL` in other files" in refusal(
        monkeypatch, capsys, "run", "recipe.toml"
    )


def test_check_refuses_the_data_at_which_a_study_stops(monkeypatch, capsys):
    write()
    change(pl.col("age") * 12, SITES[2:])
    for command in ("check", "run"):
        assert "`age` has a different scale at site `west`" in refusal(monkeypatch, capsys, command, "recipe.toml")


def test_a_missing_category_gets_the_average_of_the_finite_effects(monkeypatch, capsys):
    write()
    change(pl.when(ward="c").then(pl.lit("no")).otherwise("y").alias("y"))
    fit(monkeypatch)
    Path("new.txt").write_text("age,year,ward\n55,2017,a\n55,2017,\n55,2017,b\n")
    a, missing, b = predict(monkeypatch, capsys, "new.txt")[0]["event_probability"]
    assert min(a, b) < missing < max(a, b)


def test_deaths_per_time_get_robust_errors_and_the_log_rank_test_ignores_the_grid(monkeypatch):
    write("cox", program={"family": "poisson"}, study={"times": [5, 10], "curves_by": "ward"})
    fit(monkeypatch)
    assert "robust (sandwich" in read_study(Path("run")).regression.method
    assert "Log-rank test over all follow-up" in Path("run/study.json").read_text()
