"""A table's model is compared with scikit-learn's, unless a privacy guarantee forbids it."""

from types import SimpleNamespace

import pytest
import torch
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.metrics import roc_auc_score

from quorate.runs import run_folder
from quorate.runs.diagnosis.table_baselines import _may_fit
from quorate.runs.result_text import describe_briefly
from quorate.runs.run import simulate
from quorate.tasks.tabular import baselines
from tests.tasks.tabular.tables import build_recipe, draw_patients, draw_trips, load

FEDERATED = {"program": {"name": "federated", "rounds": 1}}


def test_the_linear_baseline_is_a_line_in_the_original_numbers(tmp_path, monkeypatch):
    monkeypatch.setattr(baselines, "_MOST_TREES", 19)
    task = load(tmp_path, draw_trips(), target="fare", predictors=["miles"])
    train, test = task.records.train, task.records.test
    expected = LinearRegression().fit(train.values, task.train.y).score(test.values, task.test.y)
    found = baselines.score_baselines(task, torch.Generator())
    assert found["linear"] == pytest.approx(expected, abs=0.002)
    assert "trees" not in found


@pytest.mark.integration
def test_several_classes_share_the_trees_and_get_a_mean_auc(tmp_path, monkeypatch):
    monkeypatch.setattr(baselines, "_MOST_TREES", 60)
    task = load(tmp_path, draw_patients(), target="ward", model="linear")
    predicted = LogisticRegression().fit(task.train.x.numpy(), task.train.y).predict_proba(task.test.x.numpy())
    found = baselines.score_baselines(task, torch.Generator())
    assert found["linear"] == pytest.approx(roc_auc_score(task.test.y, predicted, multi_class="ovr"))
    assert found["rounds"] == 20
    assert "trees" in found


@pytest.mark.parametrize(
    ("more", "engine", "expected"),
    [
        ({}, "processes", True),
        (FEDERATED, "simulator", True),
        (FEDERATED, "grpc", False),
        (FEDERATED | {"privacy": {"example_clip_norm": 1, "example_noise_multiplier": 1}}, "simulator", False),
        (FEDERATED | {"privacy": {"clip_norm": 1, "noise_multiplier": 1}}, "simulator", False),
    ],
)
def test_baselines_need_pooled_rows_without_an_epsilon(tmp_path, more, engine, expected):
    recipe = build_recipe(tmp_path, {"workers": 4, **more})
    assert _may_fit(SimpleNamespace(recipe=recipe, size=4, facts={"engine": engine})) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("power", "steps", "warns"), [(1, 1, True), (0.1, 150, False)])
def test_the_summary_warns_only_if_the_linear_model_wins(tmp_path, monkeypatch, reports, power, steps, warns):
    monkeypatch.delenv("QUORATE_EXPERIMENTS")
    trips = draw_trips()
    trips.with_columns(fare=trips["miles"] ** power).write_csv(tmp_path / "t.csv")
    more = {"program": {"name": "synchronous_sgd", "steps": steps}, "diagnosis": {"trials": 0}}
    result = simulate(build_recipe(tmp_path, more, target="fare"), 1, tmp_path / "run", tmp_path)
    summary = "\n".join(describe_briefly(result, run_folder.read(tmp_path / "run"), 1.0))
    assert "boosted trees: 0." in summary
    assert ("warning: a linear model beats" in summary) == warns
    assert "320 of 320 training rows" in (tmp_path / "run" / "report.html").read_text()
