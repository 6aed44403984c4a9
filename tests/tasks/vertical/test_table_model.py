"""The default model of vertical learning, beside scikit-learn's logistic regression on the joined table."""

from __future__ import annotations

import numpy as np
import polars as pl
import pytest
import torch
from sklearn.linear_model import LogisticRegression
from sklearn.preprocessing import scale

from quorate.runs import final_model
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import resolve
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from quorate.tasks.vertical_table import vertical_table
from tests.tasks.vertical.parties import write_tables

pytestmark = pytest.mark.usefixtures("without_reports")


def train(folder, table, classes=2):
    """Train two parties on all rows, and return the stored model's probabilities for them."""
    table.write_csv(folder / "all.csv")
    names = table.drop("label").columns
    task = {"name": "vertical_table", "file": "all.csv", "label": "label", "classes": classes, "test": 0.0}
    whole = {
        "workers": 2,
        "task": task | {"columns": {"bank": names[::2], "shop": names[1::2]}},
        "program": {"name": "vertical_split_learning", "steps": 150, "batch": "full", "secret_layers": False},
        "optimizer": {"name": "adam", "lr": 0.02},
        "learning_rate": {"name": "cosine", "steps": 150},
        "diagnosis": {"trials": 0},
    }
    runs.simulate(resolve(whole, "parties", folder), 2, folder / "run", folder)
    final = final_model.load_for_inputs(folder / "run", folder)
    rows = final.task.read_rows(folder / "all.csv")
    assert rows.logits
    return final_model.outputs(final, rows.x).softmax(dim=1).numpy()


@pytest.mark.slow
@pytest.mark.parametrize("classes", [2, 3])
def test_a_small_linear_table_gets_the_probabilities_of_the_regression(tmp_path, classes):
    random = np.random.default_rng(0)
    x = random.normal(50, 10, (300, 6)).round(2)
    town = random.permutation(300) % 30  # more than there are bins
    logits = scale(x) @ random.normal(0, 0.5, (6, classes)) + random.normal(size=(30, classes))[town]
    y = (logits + random.gumbel(size=logits.shape)).argmax(axis=1)
    table = pl.DataFrame(x).with_columns(town=pl.Series([f"town {each}" for each in town]), label=y)
    joined = np.hstack([scale(x), np.eye(30)[town]])
    expected = LogisticRegression(tol=1e-8).fit(joined, y).predict_proba(joined)
    assert train(tmp_path, table, classes) == pytest.approx(expected, abs=0.01)


@pytest.mark.slow
def test_an_interaction_of_two_parties_columns_is_learned(tmp_path):
    x = np.random.default_rng(0).normal(size=(600, 2)).round(3)
    y = (x[:, 0] * x[:, 1] > 0).astype(int)
    assert (train(tmp_path, pl.DataFrame(x).with_columns(label=y)).argmax(axis=1) == y).mean() > 0.85


def test_a_run_of_0_9_keeps_its_model_and_has_no_default_penalty(tmp_path):
    write_tables(tmp_path)
    with use_split_options(SplitOptions(before_0_10=True)):
        task = vertical_table(columns={"bank": ["age"], "shop": ["orders"]}, label="good", key="id", data=tmp_path)
    model = task.model()
    assert model.penalty == 0
    assert model.state_dict()["shop.0.weight"].shape == torch.Size((32, 16))
    assert model(task.test.x).shape == (22, 2)
