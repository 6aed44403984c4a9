"""A site that trains on limited values scores the model on its true rows, or not at all."""

import json

import numpy as np
import pytest
from sklearn.metrics import root_mean_squared_error

from quorate.runs import run_folder
from quorate.runs.federation import server
from tests.sites.disclosure.federation import Federation, format_recipe
from tests.sites.disclosure.operators import approve_requests


def draw_table(seed, sigma):
    rows = np.random.default_rng(seed).lognormal(0, sigma, (100, 2)).round(2)
    return "lab,cost\n" + "".join(f"{lab},{cost}\n" for lab, cost in rows)


@pytest.mark.slow
@pytest.mark.parametrize("approve", ["ask", "rules"])
def test_large_errors_count_or_nothing_is_published(tmp_path, monkeypatch, approve):
    models = []
    conduct_study = server.conduct_study

    def keep_model(engine, recipe, clients, parameters, *others):
        models.append(parameters)
        return conduct_study(engine, recipe, clients, parameters, *others)

    monkeypatch.setattr(server, "conduct_study", keep_model)
    approve_requests(monkeypatch)
    federation = Federation(tmp_path, [draw_table(seed, 0.5) for seed in range(3)], approve=approve)
    for seed, place in enumerate(federation.places, 3):
        (place.data / "test.csv").write_text(draw_table(seed, 2))
    task = {"target": "cost", "model": "linear", "test_file": "test.csv"}
    tables = {"optimizer": {"name": "sgd", "lr": 0.01}, "study": {"true_rows": False}}
    text = format_recipe(task, {"name": "federated", "rounds": 1}, **tables)
    outcome = federation.run(text)
    assert outcome.state == "finished", outcome.why
    if approve == "rules":
        assert outcome.study is None
        assert "operator's approval" in " ".join(run_folder.read(outcome.folder)["evaluation"]["notes"])
        assert json.loads((outcome.folder / "clients.json").read_text())["federated"] == [None] * 3
        return
    recipe = run_folder.read_run_recipe(outcome.folder)
    trainings = [recipe.training(3, place.data) for place in federation.places]
    predicted = np.concatenate([each.outputs(models[0], each.task.test.x) for each in trainings])
    rmse = root_mean_squared_error(np.concatenate([each.task.test.y for each in trainings]), predicted)
    assert outcome.study.validations[0].pooled.measures["rmse"].value == pytest.approx(rmse, rel=1e-5)
