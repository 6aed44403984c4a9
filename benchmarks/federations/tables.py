"""Test score of the `table` task, compared with scikit-learn on pooled data.

Five public tables are divided among three clients. Each score is the mean of five test sets, which together hold each
row once: accuracy, and R2 for diabetes. All models get the same columns; of UCI Adult, 6,000 rows are used. `--quick`
takes one test set, and 1,000 rows of Adult.

Reading: The score is the test accuracy, or R2 for diabetes, as the mean of five folds. `table` is Quorate's task for
tabular data, with its default settings. The first three columns train on all rows in one place, the first two with
scikit-learn; in the last, the rows are divided among three clients of a federation.
"""

from __future__ import annotations

import argparse
import warnings
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import polars as pl
from sklearn.datasets import load_breast_cancer, load_diabetes, load_iris, load_wine
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.linear_model import LogisticRegression, Ridge

import quorate
from benchmarks.support.figures import data_folder, figure, run
from quorate.tasks.readers.census import COLUMNS
from quorate.tasks.table import table

FOLDS = 5
RECIPE: dict[str, Any] = {
    "workers": 3,
    "program": {"name": "federated", "rounds": 30, "cohort": 3, "epochs": 2, "batch": 32},
    "optimizer": {"name": "adam", "lr": 0.005},
    "comparison": {"clients": 0},
    "record": {"evaluate": 0},
}


def tables(rows: int) -> dict[str, pl.DataFrame]:
    """Return the tables, with the target as the column `y`.

    Args:
        rows: of UCI Adult.
    """
    found, folder = {}, data_folder()
    for load in (load_breast_cancer, load_wine, load_iris, load_diabetes):
        data = load()
        frame = pl.DataFrame(data.data, [str(name) for name in data.feature_names])
        found[load.__name__.removeprefix("load_").replace("_", " ")] = frame.with_columns(y=pl.Series(data.target))
    if folder is not None and (path := folder / "adult" / "adult.data").exists():
        frame = pl.read_csv(path, has_header=False, new_columns=[*COLUMNS, "y"], n_rows=rows, infer_schema=False)
        found["adult"] = frame.with_columns(pl.all().str.strip_chars())
    return found


def scores(frame: pl.DataFrame, fold: int, folder: Path) -> dict[str, float]:
    """Train on all rows but those of a fold, and return the scores on these."""
    is_test = pl.Series(np.random.default_rng(0).permutation(len(frame)) % FOLDS == fold)
    frame.filter(~is_test).write_csv(folder / "train.csv")
    frame.filter(is_test).write_csv(folder / "test.csv")
    settings = {"file": "train.csv", "test_file": "test.csv", "target": "y"}
    task = table(data=folder, recipe_folder=folder, **settings)  # type: ignore[arg-type]
    (x, y), (x_test, y_test) = ((each.x.numpy(), each.y.numpy()) for each in (task.train, task.test))
    is_number = "r2" in task.metrics
    linear: Any = Ridge() if is_number else LogisticRegression(max_iter=5000)
    trees: Any = (HistGradientBoostingRegressor if is_number else HistGradientBoostingClassifier)(random_state=0)
    others = {"linear model": linear, "boosted trees": trees}
    found = {name: float(model.fit(x, y).score(x_test, y_test)) for name, model in others.items()}
    for name, workers in (("`table`", 1), ("`table`, three clients", 3)):
        program = RECIPE["program"] | {"cohort": workers}
        recipe = RECIPE | {"workers": workers, "program": program, "task": {"name": "table", **settings}}
        result = quorate.run(recipe, data=folder, out=folder / f"{workers}-{fold}")
        measures = [each for each in map(dict, result.metrics) if "r2" in each or "accuracy" in each]
        found[name] = float(measures[-1]["r2" if is_number else "accuracy"])
    return found


def main() -> None:
    """Measure all models on each table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one test set, and 1,000 rows of Adult")
    quick = parser.parse_args().quick
    warnings.simplefilter("ignore")
    for name, frame in tables(1_000 if quick else 6_000).items():
        with TemporaryDirectory() as folder:
            found = [scores(frame, fold, Path(folder)) for fold in range(1 if quick else FOLDS)]
        for model in found[0]:
            mean = float(np.mean([each[model] for each in found]))
            place = {"table": "test score", "row": f"{name}, {len(frame):,} rows", "column": model}
            figure(f"{name}: {model}", round(mean, 3), **place)  # type: ignore[arg-type]


if __name__ == "__main__":
    run(main)
