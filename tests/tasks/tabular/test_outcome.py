import numpy as np
import polars as pl
import pytest
import torch
from torch.nn import functional

from quorate.runs.validation import add_task_warnings
from quorate.serving.prediction_files import as_table
from quorate.statistics.results import Performance, Study, Validation
from quorate.tasks.columns import counting, shared
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.tabular.agreement import complete_settings
from quorate.tasks.tabular.outcome import find_event
from tests.tasks.tabular.tables import build_recipe, draw_patients, load


@pytest.mark.parametrize(
    ("classes", "event"),
    [("no yes", "yes"), ("Ja Nein", "Ja"), ("died survived", "died"), ("case control", "case"), ("1 2", "2")],
)
def test_the_default_event_is_the_positive_class(classes, event):
    index, (note,) = find_event(Feature(name="y", kind="category", categories=classes.split()), None)
    assert classes.split()[index] == event
    assert f"`y` = `{event}`" in note


def test_predictions_have_the_probability_of_the_event_and_the_decision(tmp_path):
    task = load(tmp_path, draw_patients(), event="no", threshold=0.2, rows={"age": {"min": 30}})
    (tmp_path / "new.csv").write_text("mark,age,ward\n1.5,25,east\n2.5,50,west\n")
    rows, logits = task.read_rows(tmp_path / "new.csv"), torch.tensor([[0.25, 0.75], [0.1, 0.9]]).log()
    assert as_table(rows, list(logits.argmax(dim=1)), [logits]) == {
        "prediction": ("yes", "yes"),
        "probability": [0.75, 0.9],
        "event_probability": [0.25, 0.1],
        "decision": ["no", "yes"],
    }
    assert "1 of 2 rows don't meet the conditions" in rows.notes[-1]


def test_balanced_weights_are_inverse_to_the_sizes_of_classes(tmp_path):
    task = load(tmp_path, draw_patients(), class_weights="balanced")
    logits, weights = torch.arange(160.0).sin().view(80, 2), torch.tensor([100 / (2 * 80), 100 / (2 * 20)])
    assert task.loss(logits, task.train.y) == functional.cross_entropy(logits, task.train.y, weights)


def test_sites_agree_on_the_weights_and_scales_of_a_simulation(tmp_path):
    frame = draw_patients().with_columns(sick=pl.when(pl.int_range(100) > 9).then("sick"))
    settings = {"class_weights": "balanced", "model": "linear", "predictors": ["age"]}
    simulated, task = load(tmp_path, frame, **settings).settled, build_recipe(tmp_path, **settings).tables["task"]
    columns, target = counting.own_columns(task, tmp_path, tmp_path)
    agreed, _ = shared.merge_schemas([shared.disclose_columns(columns, target)])
    total = shared.count_rows(columns, agreed).astype(np.float64)
    found = complete_settings(counting.derive_task_settings(agreed, total), task, agreed, total, noisy=False)
    assert (found["l2"], found["class_weights"]) == (simulated["l2"], simulated["class_weights"])
    assert found["features"][0]["scale"] == pytest.approx(simulated["features"][0]["scale"], rel=0.1)


@pytest.mark.integration
def test_predictions_and_measures_say_that_weighted_probabilities_are_no_risks(tmp_path):
    draw_patients().write_csv(tmp_path / "t.csv")
    validation = Validation(design="held_out", pooled=Performance())
    study = Study(sites={}, target="sick", validations=(validation,))
    for settings, count in (({"class_weights": {"yes": 4}}, 1), ({}, 0)):
        recipe = build_recipe(tmp_path, **settings)
        notes = recipe.task(tmp_path).read_rows(tmp_path / "t.csv").notes
        warnings = add_task_warnings(study, recipe).validations[0].warnings
        assert [sum("are no risks" in each for each in found) for found in (notes, warnings)] == [count, count]
