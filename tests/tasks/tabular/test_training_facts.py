"""The inputs and initial weights that a table derives depend on how it is trained."""

import numpy as np
import polars as pl
import pytest
import torch

from quorate.core.errors import RecipeError
from tests.tasks.tabular.tables import draw_patients, load

FEDERATED = {"program": {"name": "federated", "rounds": 1}}
ADAM = {"optimizer": {"name": "adam"}}
FOLDS = {"study": {"folds": 3}}


def draw_sales():
    random = np.random.default_rng(0)
    days = np.arange("2001-01-01", "2007-01-01", dtype="datetime64[D]").astype(str)
    sales = random.normal(size=len(days)) + 20 * np.char.endswith(days, "12-25")
    return pl.DataFrame({"day": days, "rain": random.lognormal(size=len(days)).round(2), "sales": sales})


@pytest.mark.integration
@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({}, {"holidays", "knots", "reach"}),
        (FOLDS, {"knots", "reach"}),
        (FEDERATED, {"knots", "reach", "hours"}),
        (FEDERATED | {"privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": 1.0}}, {"hours"}),
        (FEDERATED | {"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}, {"hours"}),
    ],
)
def test_protected_or_held_out_rows_choose_no_inputs(tmp_path, more, expected):
    day, rain, _ = load(tmp_path, draw_sales(), more, target="sales", test=0.05).settled["features"]
    assert {*day, *rain} & {"holidays", "knots", "reach", "hours"} == expected


def test_folds_refuse_copied_holidays(tmp_path):
    settled = load(tmp_path, draw_sales(), target="sales", test=0.05).settled
    with pytest.raises(RecipeError, match="remove `holidays`"):
        load(tmp_path, more=FOLDS, target="sales", **settled)


@pytest.mark.integration
@pytest.mark.parametrize("more", [{}, ADAM | FEDERATED, {"optimizer": {"name": "adam", "lr": 0.1}}])
def test_sgd_federations_and_long_steps_get_no_gain(tmp_path, more):
    assert "init_gain" not in load(tmp_path, draw_patients(), more).settled


@pytest.mark.integration
def test_a_gain_is_stored_and_starts_from_a_constant(tmp_path):
    task = load(tmp_path, draw_patients(), ADAM)
    assert task.settled["init_gain"] > 1
    assert task.model()(task.train.x).std(dim=0).max() < 1e-5
    assert load(tmp_path, **task.settled).settled == task.settled
    assert "init_gain" not in load(tmp_path, more=ADAM, features=task.settled["features"]).settled
    with pytest.raises(RecipeError, match="`init_gain` must be from 1"):
        load(tmp_path, init_gain=0.9)


@pytest.mark.integration
def test_fifty_steps_of_adam_reach_the_least_squares_line(tmp_path):
    x, noise = np.random.default_rng(0).normal(size=(2, 150))
    task = load(tmp_path, pl.DataFrame({"x": x, "y": 2 * x + noise}), ADAM, target="y", test=0.0)
    torch.manual_seed(0)
    model = task.model()
    optimizer = torch.optim.Adam(model.parameters(), weight_decay=task.l2)
    for _ in range(50):
        optimizer.zero_grad()
        loss = task.loss(model(task.train.x), task.train.y)
        loss.backward()
        optimizer.step()
    assert 1 - loss.item() > np.corrcoef(x, 2 * x + noise)[0, 1] ** 2 - 0.01
