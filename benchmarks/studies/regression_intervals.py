"""Coverage of a regression's 95 % intervals under default settings, on data that break the textbook's assumptions.

Each study is a call of `quorate.run` on the CSV files of three sites of different sizes, which one process simulates.
Its recipe has the formula and, for Poisson regression, the family. It names no `group`, unless the study stops and
asks for one.

The twelve clinics have 50 rows each, and a column `clinic`; only the dose varies within them. By default, such a study
stops. Its intervals are those with the `group` that the error names, and with `min_cell = 1`, since a clinic then
counts as one person.

Reading: Each study has three predictors with known coefficients: a number, an arm, and a number without any effect.
"All" is the share of all their intervals that contain the truth. For a single predictor, chance alone moves the share
by about 3 points. "Textbook" is the same share for statsmodels' default fit to the pooled rows.
"Stopped" counts the studies that the checks of the data have stopped needlessly; they have no intervals.

Overdispersed counts are negative binomial, with about four times the variance of Poisson counts. Patients have one to
six visits, and a column `patient_id`. The binary outcome has a risk of about 40 %.
"""

from __future__ import annotations

import argparse
import warnings
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import pandas as pd
import statsmodels.api as sm
import statsmodels.formula.api as smf

import quorate
from benchmarks.support.figures import figure, run
from quorate.core.errors import DataError, QuorateWarning

TRUTH = {"dose": 0.2, "arm": 0.3, "noise": 0.0}
FORMULA = "y ~ dose + arm + noise"
SITE_SHARES = (0.5, 0.3, 0.2)


def draw_predictors(random: np.random.Generator, rows: np.ndarray) -> tuple[pd.DataFrame, np.ndarray]:
    """Return a table and its true linear predictor. Only the dose varies within a unit.

    Args:
        rows: The number of rows of each unit, such as a patient.
    """
    units = len(rows)
    unit = np.repeat(np.arange(units), rows)
    table = pd.DataFrame(
        {
            "unit": unit,
            "site": np.searchsorted(np.cumsum(SITE_SHARES), (unit + 0.5) / units),
            "dose": random.uniform(-1.5, 1.5, len(unit)).round(2),
            "arm": random.permutation(np.arange(units) % 2)[unit],
            "noise": random.normal(size=units).round(2)[unit],
        }
    )
    return table, table[list(TRUTH)].to_numpy() @ list(TRUTH.values())


def draw_counts(random: np.random.Generator) -> pd.DataFrame:
    """Return overdispersed counts."""
    table, eta = draw_predictors(random, np.ones(600, dtype=int))
    return table.drop(columns="unit").assign(y=random.poisson(np.exp(1 + eta) * random.gamma(1, 1, len(eta))))


def draw_binary(random: np.random.Generator) -> pd.DataFrame:
    """Return a frequent binary outcome, whose risk ratios are constant."""
    table, eta = draw_predictors(random, np.ones(600, dtype=int))
    return table.drop(columns="unit").assign(y=random.binomial(1, 0.35 * np.exp(eta)))


def draw_clusters(random: np.random.Generator, rows: np.ndarray, name: str) -> pd.DataFrame:
    """Return a numeric outcome, half of whose noise is shared by the rows of a unit."""
    table, eta = draw_predictors(random, rows)
    noise = random.normal(size=len(rows))[table.unit] + random.normal(size=len(eta))
    return table.rename(columns={"unit": name}).assign(y=(eta + noise).round(3))


class Scenario(NamedTuple):
    """A kind of study, with the settings of its recipe."""

    draw: Callable[[np.random.Generator], pd.DataFrame]
    family: str = "auto"
    group: str = ""


SCENARIOS = {
    "overdispersed counts": Scenario(draw_counts, "poisson"),
    "repeated patients": Scenario(lambda random: draw_clusters(random, random.integers(1, 7, 150), "patient_id")),
    "binary outcome in a Poisson model": Scenario(draw_binary, "poisson"),
    "twelve clinics": Scenario(lambda random: draw_clusters(random, np.full(12, 50), "clinic"), group="clinic"),
}


def fit_study(table: pd.DataFrame, scenario: Scenario) -> np.ndarray:
    """Return the intervals (3, 2) that a study reports. Drawing its report would take half of the time."""
    recipe: dict[str, Any] = {
        "workers": len(SITE_SHARES),
        "task": {"name": "table", "file": "*.csv", "formula": FORMULA},
        "program": {"name": "regression", "family": scenario.family},
        "study": {"describe": False},
    }
    with TemporaryDirectory() as name, warnings.catch_warnings(), patch("quorate.runs.run_folder.write_report"):
        warnings.simplefilter("ignore", QuorateWarning)
        folder = Path(name)
        for site, own in table.groupby("site"):
            own.drop(columns="site").to_csv(folder / f"site-{site}.csv", index=False)
        try:
            done = quorate.run(recipe, data=folder, out=folder / "run")
        except DataError as error:
            if f'group = "{scenario.group}"' not in str(error):
                raise
            recipe["task"]["group"] = scenario.group
            recipe["study"] |= {"min_cell": 1}
            done = quorate.run(recipe, data=folder, out=folder / "grouped")
        found = pd.read_csv(done.folder / "coefficients.csv", index_col="term")
    return np.asarray(found.loc[list(TRUTH), ["lower", "upper"]])


def fit_textbook(table: pd.DataFrame, scenario: Scenario) -> np.ndarray:
    """Return the intervals (3, 2) of statsmodels."""
    is_poisson = scenario.family == "poisson"
    model = smf.glm(FORMULA, table, family=sm.families.Poisson()) if is_poisson else smf.ols(FORMULA, table)
    return np.asarray(model.fit().conf_int().loc[list(TRUTH)])


def measure_coverage(intervals: list[np.ndarray]) -> np.ndarray:
    """Return the percentage (3,) of intervals that contain each true coefficient."""
    lower, upper = np.transpose(intervals, (2, 0, 1))
    truth = list(TRUTH.values())
    return np.asarray(100 * ((lower <= truth) & (truth <= upper)).mean(axis=0))


def main() -> None:
    """Simulate the studies of each scenario."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="only 2 studies each, without targets")
    is_quick = parser.parse_args().quick
    studies = 2 if is_quick else 200
    for number, (name, scenario) in enumerate(SCENARIOS.items()):
        tables = [scenario.draw(np.random.default_rng([number, seed])) for seed in range(studies)]
        intervals = []
        for each in tables:
            try:
                intervals.append(fit_study(each, scenario))
            except DataError as error:
                print(f"{name}: {error}")
        shares = measure_coverage(intervals)
        textbook = measure_coverage([fit_textbook(each, scenario) for each in tables])
        place: dict[str, Any] = {"table": f"intervals that contain the truth, in {studies} studies", "row": name}
        figure(name, float(shares.mean()), None if is_quick else 92, unit="%", column="all", **place)
        figure(f"{name}, upper limit", float(shares.mean()), None if is_quick else 98, at_least=False)
        for term, share in zip(TRUTH, shares, strict=True):
            figure(f"{name}, {term}", float(share), unit="%", column=term, **place)
        figure(f"{name}, textbook", float(textbook.mean()), unit="%", column="textbook", **place)
        figure(f"{name}, stopped", studies - len(intervals), column="stopped", **place)


if __name__ == "__main__":
    run(main)
