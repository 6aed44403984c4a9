"""An evaluation takes the settings that docs/external-validation.md lists from a regression's run."""

import json

import tomli_w

from quorate.runs.recipe._fitted_regression import inherit_regression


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
