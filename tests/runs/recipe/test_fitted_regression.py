"""An evaluation takes the settings that docs/sites.md lists from a regression's run."""

import json

import pytest
import tomli_w

from quorate.core.errors import RecipeError, RunError
from quorate.runs.recipe.evaluation_recipe import add_defaults
from quorate.runs.recipe.fitted_regression import inherit_regression, read_regression


def test_an_evaluation_inherits_time_and_group_but_not_rows(tmp_path):
    fitted = {
        "target": "died",
        "time": "days",
        "group": "patient",
        "rows": {"age": {"min": 18}},
        "features": [{"name": "age"}, {"name": "died"}],
    }
    (tmp_path / "recipe.toml").write_text(tomli_w.dumps({"task": fitted}))
    (tmp_path / "run.json").write_text(json.dumps({"regression": {"family": "cox"}}))
    task = inherit_regression({"weights": "."}, tmp_path)
    assert task["time"] == "days"
    assert task["group"] == "patient"
    assert "rows" not in task


FEATURES = [{"name": each} for each in ("Age", "sex", "ward", "died")]
MODEL = {"target": "died", "formula": "died ~ age + Ward", "model": "linear", "event": "yes"}


def write_fit(folder, family="cox", **task):
    tables = {"task": {"features": FEATURES, **task}, "study": {"risk_at": [30, 90]}}
    (folder / "recipe.toml").write_text(tomli_w.dumps(tables))
    (folder / "run.json").write_text(json.dumps({"regression": {"family": family}}))


def test_only_the_formulas_columns_are_inherited_and_own_settings_win(tmp_path):
    used = {"WARD": ["a", "b"], "died": ["no", "yes"]}
    defaults = {"entry": "start", "threshold": 0.3, "l2": 0.0, "time": "days"}
    write_fit(tmp_path, **MODEL, **defaults, categories=used | {"sex": ["f", "m"]})
    own = {"weights": ".", "time": "stay", "formula": "Died~age+ward"}
    assert inherit_regression(own, tmp_path) == {
        **MODEL,
        **defaults,
        **own,
        "features": [FEATURES[0], *FEATURES[2:]],
        "predictors": ["Age", "ward"],
        "categories": used,
        "regression": {"family": "cox", "risks": 2},
    }


def test_without_a_formula_all_columns_are_predictors(tmp_path):
    write_fit(tmp_path, "logistic")
    own = {"weights": ".", "event": "yes"}
    assert inherit_regression(own, tmp_path) == {
        **own,
        "features": FEATURES,
        "predictors": ["Age", "sex", "ward"],
        "regression": {"family": "logistic", "risks": 0},
    }
    with pytest.raises(RecipeError, match="has no `formula`"):
        inherit_regression(own | {"formula": "died ~ age"}, tmp_path)


def test_settings_that_contradict_the_model_are_refused(tmp_path):
    write_fit(tmp_path, **MODEL)
    for key in MODEL:
        with pytest.raises(RecipeError, match=f"leave out `{key}`"):
            inherit_regression({"weights": tmp_path.name, key: "other"}, tmp_path.parent)


def test_a_task_inherits_only_once(tmp_path):
    write_fit(tmp_path, **MODEL)
    task = {"weights": ".", "regression": {"family": "cox", "risks": 1}}
    assert inherit_regression(task, tmp_path) == task


def test_other_weights_are_no_regression_but_a_damaged_run_is_an_error(tmp_path):
    assert read_regression(tmp_path) is None
    (tmp_path / "run.json").write_text("{}")
    assert read_regression(tmp_path) is None
    (tmp_path / "run.json").write_text("{")
    with pytest.raises(RunError, match="can't be read"):
        read_regression(tmp_path)


def complete_task(folder, **task):
    tables = {"task": {"name": "table", "weights": ".", **task}, "program": {"split": "test"}}
    return add_defaults(tables, folder)["task"]


def test_an_evaluation_takes_each_family_but_poisson(tmp_path):
    for family in ("logistic", "linear", "cox"):
        write_fit(tmp_path, family, target="died")
        assert complete_task(tmp_path)["regression"]["family"] == family
    write_fit(tmp_path, "poisson", target="died")
    with pytest.raises(RecipeError, match="this one is 'poisson'"):
        complete_task(tmp_path)


def test_an_invalid_description_of_a_regression_is_refused(tmp_path):
    for regression in ("cox", {"family": "cox", "risks": -1}, {"family": "cox", "risks": 10_000}):
        with pytest.raises(RecipeError, match="is invalid"):
            complete_task(tmp_path, regression=regression)
