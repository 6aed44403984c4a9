"""Vertical learning with default settings beside a logistic regression on the joined table.

    QUORATE_DATA=FOLDER python -m benchmarks.accuracy.vertical_tables

Reading: Two parties each have half of a table's columns, and train with the default settings: 1,000 steps of Adam
with 128 rows. The regression is scikit-learn's `LogisticRegression` on standardized numbers and one-hot categories. The
accuracy is that of five-fold cross-validation, in which both get the same rows. The five tables were chosen before the
model was designed, and no setting was tuned on them.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
from sklearn.compose import make_column_transformer
from sklearn.datasets import load_breast_cancer, load_digits
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import StratifiedKFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from statsmodels.datasets import fair

from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.runs import final_model, run_folder
from quorate.runs.recipe.recipe import resolve
from quorate.runs.run import simulate

LABEL = "label"


def load_tables(data: Path) -> Iterator[tuple[str, pd.DataFrame, pd.Series]]:
    """Yield the name, the columns and the labels of each table."""
    heart = pd.read_csv(data / "heart" / "processed.cleveland.data", header=None, na_values="?")
    yield "heart disease (Cleveland)", heart.iloc[:, :-1], heart.iloc[:, -1] > 0
    yield "breast cancer (Wisconsin)", *load_breast_cancer(return_X_y=True, as_frame=True)
    yield "digits", *load_digits(return_X_y=True, as_frame=True)
    affairs = fair.load_pandas()
    yield "affairs (Fair)", affairs.exog, affairs.endog > 0
    census = pd.read_csv(data / "adult" / "adult.data", header=None, skipinitialspace=True, nrows=30_000)
    yield "census income (Adult)", census.iloc[:, :-1], census.iloc[:, -1]


def score_quorate(train: pd.DataFrame, test: pd.DataFrame) -> float:
    """Train two parties, and return the accuracy of their model on the test rows."""
    names = list(train.columns.drop(LABEL))
    columns = {"first": names[: len(names) // 2], "second": names[len(names) // 2 :]}
    task = {"name": "vertical_table", "file": "train.csv", "columns": columns, "label": LABEL, "test": 0.0}
    whole = {
        "workers": 2,
        "task": task | {"classes": train[LABEL].nunique()},
        "program": {"name": "vertical_split_learning", "secret_layers": False},
    }
    with TemporaryDirectory() as name:
        folder = Path(name)
        train.to_csv(folder / "train.csv", index=False)
        test.to_csv(folder / "test.csv", index=False)
        more = {run_folder.WITHOUT_REPORT: "it is a benchmark"}
        simulate(resolve(whole, "vertical", folder), 2, folder / "run", folder, more=more)
        final = final_model.load_for_inputs(folder / "run", folder)
        rows = final.task.read_rows(folder / "test.csv")
        return float((final_model.outputs(final, rows.x).argmax(dim=1) == rows.y).double().mean())


def score_regression(train: pd.DataFrame, test: pd.DataFrame) -> float:
    """Fit scikit-learn's logistic regression, and return its accuracy on the test rows."""
    x = train.drop(columns=LABEL)
    scaler = make_pipeline(SimpleImputer(add_indicator=True), StandardScaler())
    one_hot = OneHotEncoder(handle_unknown="ignore", sparse_output=False)
    encoder = make_column_transformer((scaler, list(x.select_dtypes("number"))), remainder=one_hot)
    fitted = make_pipeline(encoder, LogisticRegression(max_iter=1000)).fit(x, train[LABEL])
    return float(fitted.score(test.drop(columns=LABEL), test[LABEL]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="only the first table")
    options = parser.parse_args()
    data = data_folder()
    if data is None or not (data / "heart").is_dir() or not (data / "adult").is_dir():
        skip("QUORATE_DATA must name a folder with heart/processed.cleveland.data and adult/adult.data")
    for name, x, y in load_tables(data):
        frame = x.set_axis([f"x{place}" for place in range(x.shape[1])], axis=1)
        frame[LABEL] = [f"class {code}" for code in pd.factorize(y)[0]]
        folds = StratifiedKFold(5, shuffle=True, random_state=0).split(frame, frame[LABEL])
        parts = [(frame.iloc[train], frame.iloc[test]) for train, test in folds]
        regression = float(np.mean([score_regression(*each) for each in parts]))
        ours = float(np.mean([score_quorate(*each) for each in parts]))
        place = {"table": "accuracy", "row": f"{name}, {len(frame):,} rows"}
        figure(f"{name}: vertical learning", ours, regression - 0.01, column="vertical learning", **place)
        figure(f"{name}: regression", regression, column="logistic regression", **place)
        if options.quick:
            return


if __name__ == "__main__":
    run(main)
