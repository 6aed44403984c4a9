"""Studies of public tables that are divided among sites: how often they stop, and whether they equal statsmodels.

The tables ship with scikit-learn and statsmodels. Each is divided at random among 2 to 8 sites of unequal sizes, so
that no site has a fault. `--quick` divides each table less often.

Reading: The first table runs one study of each table at four sites with 50, 25, 15 and 10 % of the rows, under masks
and with default settings, and gives the largest difference from statsmodels on the pooled rows, in standard errors.

The second table counts the random divisions at which the checks of the data would stop the study. The third plants one
fault at one of 3 to 8 sites, and counts the studies that stop, and those whose error names a site without a fault.
"""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import statsmodels.api as sm
from sklearn import datasets

import quorate
from benchmarks.support.figures import figure, run
from quorate.core.errors import DataError
from quorate.statistics.checks.faults import list_faults
from tests.statistics.checked_sites import check_sites

SHARES = (0.5, 0.25, 0.15, 0.1)
WAYS = ("in pairs", "under masks")


class Table(NamedTuple):
    """Complete rows of numbers, with the outcome `y`. Counts need a `family`."""

    name: str
    rows: pd.DataFrame
    is_binary: bool = False
    family: str = "auto"


def list_tables() -> Iterator[Table]:
    """Yield the tables. The rules of the checks were fixed before the last six were tried."""

    def of_sklearn(name: str, columns: slice = slice(None), event: int | None = None) -> Table:
        loaded = getattr(datasets, f"load_{name}")(as_frame=True, **({"scaled": False} if name == "diabetes" else {}))
        y = loaded.target if event is None else (loaded.target == event) * 1
        rows = loaded.data.iloc[:, columns].rename(columns=lambda each: "".join(filter(str.isalnum, each)))
        return Table(name, rows.assign(y=y), event is not None)

    def of_statsmodels(name: str, y: str, dropped: str = "", is_binary: bool = False) -> Table:
        rows = getattr(sm.datasets, name).load_pandas().data.drop(columns=dropped.split()).dropna()
        rows = rows.rename(columns={y: "y"}).astype(float)
        return Table(name, rows.assign(y=(rows.y > 0) * 1) if is_binary else rows, is_binary)

    yield of_sklearn("diabetes")
    yield of_sklearn("breast_cancer", slice(10, 20), event=0)
    yield of_sklearn("iris", event=1)
    yield of_statsmodels("fair", "affairs", is_binary=True)
    yield of_statsmodels("randhie", "mdvis", is_binary=True)
    yield of_statsmodels("engel", "foodexp")
    yield of_sklearn("wine", slice(2, 9), event=1)
    yield of_statsmodels("anes96", "vote", is_binary=True)
    yield of_statsmodels("star98", "NABOVE", "NBELOW")
    yield of_statsmodels("modechoice", "choice", "individual", is_binary=True)
    yield of_statsmodels("grunfeld", "invest", "firm")
    yield of_statsmodels("cancer", "cancer")._replace(family="linear")


def compare(table: Table) -> float:
    """Return the largest difference of a study's estimates and errors from those of statsmodels; NaN if it stops."""
    rows = table.rows.sample(frac=1, random_state=0)
    bounds = np.round(np.cumsum([0, *SHARES]) * len(rows)).astype(int)
    recipe = {
        "workers": len(SHARES),
        "task": {"name": "table", "file": "*.csv", "target": "y"},
        "program": {"name": "regression", "family": table.family},
        "privacy": {"secure_aggregation": True, "results_by_client": False},
    }
    with TemporaryDirectory() as name:
        for site in range(len(SHARES)):
            rows[bounds[site] : bounds[site + 1]].to_csv(Path(name) / f"site-{site}.csv", index=False)
        try:
            done = quorate.run(recipe, data=name, out=Path(name) / "run")
        except DataError as error:
            print(f"{table.name}: {error}")
            return float("nan")
        found = pd.read_csv(done.folder / "coefficients.csv", index_col="term")
    x = sm.add_constant(rows.drop(columns="y")).rename(columns={"const": "(intercept)"})
    fit = sm.Logit(rows.y, x).fit(disp=False, tol=1e-12) if table.is_binary else sm.OLS(rows.y, x).fit()
    found = found.reindex(x.columns)
    differences = np.maximum((found.estimate - fit.params).abs(), (found.std_error - fit.bse).abs()) / fit.bse
    return float(differences.max(skipna=False))


def divide(rows: pd.DataFrame, random: np.random.Generator, least: int) -> list[pd.DataFrame]:
    """Deal up to 3,000 rows to `least` to 8 sites of random sizes, each with at least 10 rows."""
    rows = rows.sample(min(len(rows), 3000), random_state=random)
    sites = random.integers(least, 9)
    sizes = 10 + random.multinomial(len(rows) - 10 * sites, random.dirichlet([2.0] * sites))
    return [rows[end - size : end] for size, end in zip(sizes, np.cumsum(sizes), strict=True)]


def count_false_stops(table: Table, divisions: int) -> None:
    """Record at how many clean divisions the checks stop."""
    found = [check_sites(divide(table.rows, np.random.default_rng(seed), 2)) for seed in range(divisions)]
    for way, findings in zip(WAYS, zip(*found, strict=True), strict=True):
        faults = [{f"{each.column}: {each.kind}" for each in list_faults(own, ())} for own in findings]
        causes = Counter(cause for own in faults for cause in own)
        stops = sum(map(bool, faults))
        print(f"{table.name}, {way}: {dict(causes)}")
        place = {"table": f"stops in {divisions} clean divisions", "row": table.name, "column": way}
        figure(f"{table.name}, stops {way}", stops, **place)


def _mark_some(values: Any) -> Any:
    return values.mask(np.arange(len(values)) < 3, 999)


FAULTS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "pounds for kilograms": ("weight", lambda values: values * 2.2),
    "grams for kilograms": ("weight", lambda values: values * 1000),
    "999 in three rows": ("weight", _mark_some),
    "1 and 2 for 0 and 1": ("sex", lambda values: values + 1),
    "swapped 0 and 1, equally frequent": ("sex", lambda values: 1 - values),
    "swapped 0 and 1, 1 to 4": ("smoker", lambda values: 1 - values),
    "a scale from 0 for one from 1": ("stage", lambda values: values - 1),
}


def draw_site(random: np.random.Generator) -> pd.DataFrame:
    """Return the rows of a site with 50 to 400 people, whose means differ a little from those of other sites."""
    size = random.integers(50, 400)
    rows = pd.DataFrame({"weight": random.normal(random.uniform(75, 85), 14, size).round(1)})
    rows["sex"] = (random.random(size) < random.uniform(0.4, 0.6)) * 1
    rows["smoker"] = (random.random(size) < random.uniform(0.15, 0.25)) * 1
    rows["stage"] = random.choice([1, 2, 3], size)
    return rows.assign(y=100 + 0.2 * rows.weight + 5 * rows.sex + random.normal(0, 8, size))


def count_found_faults(studies: int) -> None:
    """Record how many planted faults stop a study under masks, and how often a correct site is named."""
    for name, (column, change) in FAULTS.items():
        stopped = blamed = 0
        for seed in range(studies):
            random = np.random.default_rng(seed)
            sites = [draw_site(random) for _ in range(random.integers(3, 9))]
            sites[0][column] = change(sites[0][column])
            faults = list_faults(check_sites(sites).under_masks, ())
            stopped += any(each.column == column for each in faults)
            blamed += any(each.site and each.is_located for each in faults)
        place = {"table": f"{studies} studies with a fault, under masks", "row": name}
        figure(f"{name}, stopped", stopped, column="stopped", **place)
        figure(f"{name}, blamed", blamed, column="names a correct site", **place)


def main() -> None:
    """Run the studies, and count the stops."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    is_quick = parser.parse_args().quick
    tables = list(list_tables())[: 1 if is_quick else None]
    for table in tables:
        difference = compare(table)
        place = {"table": "difference from statsmodels, four sites", "row": table.name, "text": f"{difference:.0e}"}
        figure(f"{table.name}, difference", difference, 1e-5, at_least=False, **place)
    for table in tables:
        count_false_stops(table, 2 if is_quick else 10)
    count_found_faults(2 if is_quick else 10)


if __name__ == "__main__":
    run(main)
