"""The recipe of `docs/vertical.md` is as good as scikit-learn's logistic regression on the joined table."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import numpy as np
import polars as pl
import pytest

import quorate
from quorate.tasks.vertical_table import vertical_table

PAGE = (Path(__file__).parents[2] / "docs" / "vertical.md").read_text()
RECIPE = tomllib.loads(re.search(r"```toml\n(.*?)```", PAGE, re.DOTALL)[1])
ROWS = 2600
TEST_SHARE = 0.75  # 650 training rows are easily memorised, and many test rows make the comparison precise


def draw_customers(seed):
    """Draw labels from a logistic model, so that the regression is the best possible opponent."""
    random = np.random.default_rng(seed)
    age = random.integers(18, 80, ROWS)
    balance = random.normal(3000, 1500, ROWS).round(2)
    orders = random.poisson(8, ROWS)
    city = random.integers(0, 5, ROWS)
    risk = (orders - 8) / 3 - (age - 49) / 30 - (balance - 3000) / 1500 + random.normal(0, 0.5, 5)[city]
    return pl.DataFrame(
        {
            "customer": [f"c{number:04d}" for number in range(ROWS)],
            "age": age,
            "balance": balance,
            "orders": orders,
            "city": np.array(["Bonn", "Jena", "Kiel", "Trier", "Ulm"])[city],
            "default": (4 * risk + random.logistic(size=ROWS) > 0).astype(int),
        }
    )


def load_patients(seed):
    """Return scikit-learn's table of 442 patients with diabetes; the label says whether the disease progressed much."""
    from sklearn.datasets import load_diabetes

    table = load_diabetes(scaled=False)
    return pl.DataFrame(table.data, schema=table.feature_names, orient="row").with_columns(
        customer=pl.Series([f"c{number:04d}" for number in range(len(table.data))]),
        default=pl.Series((table.target > np.median(table.target)).astype(int)),
    )


def score_regression(customers, folder, task):
    """Return the accuracy and the loss of a logistic regression, on the task's own training and test rows."""
    from sklearn.linear_model import LogisticRegression
    from sklearn.metrics import log_loss
    from sklearn.preprocessing import scale

    tables = vertical_table(data=folder, **{key: value for key, value in task.items() if key != "name"}).train.tables
    train, test = (tables.rows(part, len(customers)).numpy() for part in ("train", "test"))
    x = scale(customers.drop("customer", "default").to_dummies(pl.selectors.string()).to_numpy())
    y = customers["default"].to_numpy()
    model = LogisticRegression().fit(x[train], y[train])
    return model.score(x[test], y[test]), log_loss(y[test], model.predict_proba(x[test]))


PATIENTS = {"columns": {"bank": ["age", "sex", "bmi", "bp"], "shop": ["s1", "s2", "s3", "s4", "s5", "s6"]}, "test": 0.3}


@pytest.mark.slow
@pytest.mark.parametrize(("load", "settings"), [(draw_customers, {"test": TEST_SHARE}), (load_patients, PATIENTS)])
def test_recipe_is_as_good_as_a_logistic_regression_on_the_joined_table(tmp_path, load, settings):
    task = RECIPE["task"] | settings
    recipe = RECIPE | {"task": task, "program": RECIPE["program"] | {"secret_layers": False}}
    customers = load(0)
    customers.select("customer", *task["columns"]["bank"], "default").write_csv(tmp_path / "bank.csv")
    customers.select("customer", *task["columns"]["shop"]).reverse().write_csv(tmp_path / "shop.csv")
    run = quorate.run(recipe, data=tmp_path, out=tmp_path / "run")
    accuracy, loss = score_regression(customers, tmp_path, task)
    assert run.accuracy > accuracy - 0.01
    assert run.loss < loss + 0.01
