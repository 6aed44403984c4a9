"""Federated regressions compared with statsmodels on the pooled rows, and coverage of their intervals.

Each regression is a run of a server and four sites as processes, with secure aggregation. Logistic, linear and Poisson
regression use the UCI heart disease tables of A. Janosi, W. Steinbrunn, M. Pfisterer and R. Detrano (CC BY 4.0), in
`heart/` of the data folder. Cox regression uses the Stanford heart transplant data that ship with statsmodels, dealt
out to four sites, with times in months, so that many are tied. `--quick` runs only this one, and simulates less.

Reading: The first table compares each federated regression with a fit of the pooled rows, and gives the largest
difference among its coefficients.

The second table checks the confidence intervals in simulated studies, whose true coefficients are known. Each study has
three sites and 400 rows. "With groups" means that each person has four correlated rows.
"""

from __future__ import annotations

import argparse
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pandas as pd
import statsmodels.api as sm
import statsmodels.formula.api as smf

import quorate
from benchmarks.support.figures import data_folder, figure, run, skip
from tests.statistics.regression.studies import FAMILIES, TRUTH, simulate

COLUMNS = (
    "age",
    "sex",
    "cp",
    "trestbps",
    "chol",
    "fbs",
    "restecg",
    "thalach",
    "exang",
    "oldpeak",
    "slope",
    "ca",
    "thal",
)
PREDICTORS = ("age", "sex", "cp", "trestbps", "fbs", "exang", "oldpeak")
TARGETS = {"logistic": "num", "linear": "thalach", "poisson": "num"}
MAPPINGS = {"logistic": 'values = {0 = "no", 1 = "yes", 2 = "yes", 3 = "yes", 4 = "yes"}', "poisson": 'kind = "number"'}


def fit_at_four_sites(folder: Path, task: dict[str, Any], family: str) -> tuple[pd.DataFrame, int]:
    """Return the coefficients of a run on the files in a folder, and its number of rounds."""
    recipe = {
        "workers": 4,
        "task": {"name": "table", **task},
        "program": {"name": "regression", "family": family},
        "privacy": {"secure_aggregation": True},
    }
    done = quorate.run(recipe, workers=4, data=folder, out=folder / "run")
    return pd.read_csv(done.folder / "coefficients.csv", index_col="term"), done.result["steps"]


def fit_heart_tables(folder: Path, heart: Path, family: str) -> tuple[pd.DataFrame, int, Any]:
    """Return the federation's coefficients and rounds, and the fit of statsmodels."""
    files = [Path(shutil.copy(each, folder)) for each in sorted(heart.glob("*.data"))]
    mapping = "[columns.trestbps]\nmissing = [0]\n\n"
    mapping += f'[columns.cp]\nkind = "category"\n\n[columns.num]\n{MAPPINGS.get(family, "")}'
    (folder / "site.toml").write_text(f"header = {[*COLUMNS, 'num']}\n\n{mapping}\n")
    rows = pd.concat(pd.read_csv(each, names=[*COLUMNS, "num"], na_values="?") for each in files)
    rows = rows.assign(
        trestbps=rows["trestbps"].replace(0, np.nan),
        cp=rows["cp"].astype(int).astype(str),
        num=rows["num"].clip(upper=1 if family == "logistic" else 4),
    )
    formula, rows = f"{TARGETS[family]} ~ {' + '.join(PREDICTORS)}", rows.reset_index()
    models = {"logistic": smf.logit, "linear": smf.ols, "poisson": smf.poisson}
    model = models[family](formula, rows)
    options: dict[str, Any] = {} if family == "linear" else {"disp": False}
    if family == "poisson":  # with HC1 errors
        options |= {"cov_type": "cluster", "cov_kwds": {"groups": np.arange(len(model.endog))}}
    expected = model.fit(**options)
    task = {"file": "*.data", "target": TARGETS[family], "predictors": list(PREDICTORS)}
    return *fit_at_four_sites(folder, task, family), expected


def fit_transplants(folder: Path) -> tuple[pd.DataFrame, int, Any]:
    """Return the same for Cox regression."""
    rows = sm.datasets.heart.load_pandas().data
    rows = rows.assign(
        months=np.ceil(rows["survival"] / 30), over_50=(rows["age"] > 50).astype(int), site=rows.index % 4
    )
    for site, own in rows.groupby("site"):
        own.to_csv(folder / f"site-{site}.csv", index=False)
    expected = smf.phreg("months ~ age + over_50", rows, status="censors", strata="site", ties="efron").fit()
    task = {"file": "*.csv", "target": "censors", "time": "months", "predictors": ["age", "over_50"]}
    return *fit_at_four_sites(folder, task, "cox"), expected


def compare(family: str, found: pd.DataFrame, rounds: int, expected: Any) -> None:
    """Record the largest differences from statsmodels."""
    terms = [name.replace("Intercept", "(intercept)").replace("[T.", "[") for name in expected.model.exog_names]
    assert sorted(terms) == sorted(found.index)
    place = {"table": "relative difference from statsmodels, four sites with secure aggregation", "row": family}
    for name, values in (("estimate", expected.params), ("std_error", expected.bse)):
        difference = float(np.abs(found.loc[terms, name].to_numpy() / np.asarray(values) - 1).max())
        figure(f"{family} {name}", difference, 1e-6, at_least=False, column=name, text=f"{difference:.0e}", **place)
    figure(f"{family} rounds", rounds, 10, at_least=False, column="rounds", **place)


def measure_coverage(family: str, repeats: int, studies: int) -> None:
    """Record the share of 95 % intervals that hold the true coefficient."""
    hits = [
        each.lower < TRUTH[each.term] < each.upper
        for seed in range(studies)
        for each in simulate(family, seed=seed, repeats=repeats).regress().coefficients
        if each.variable and each.lower is not None and each.upper is not None
    ]
    share, row = 100 * float(np.mean(hits)), family + " with groups" * (repeats > 1)
    figure(
        f"coverage, {row}",
        share,
        92,
        unit="%",
        table=f"95 % intervals that contain the true coefficient in {studies} studies",
        row=row,
    )
    figure(f"coverage, {row}, upper limit", share, 98, at_least=False)


def main() -> None:
    """Compare the four families, and measure the coverage."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    is_quick, heart = parser.parse_args().quick, (data_folder() or Path()) / "heart"
    for family in () if is_quick else TARGETS:
        if not heart.is_dir():
            skip(f"there is no folder {heart}")
        with TemporaryDirectory() as folder:
            compare(family, *fit_heart_tables(Path(folder), heart, family))
    with TemporaryDirectory() as folder:
        compare("cox", *fit_transplants(Path(folder)))
    for family, repeats in (*((each, 1) for each in FAMILIES), ("linear", 4), ("poisson", 4)):
        measure_coverage(family, repeats, 100 if is_quick else 500)


if __name__ == "__main__":
    run(main)
