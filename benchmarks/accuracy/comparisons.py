"""Statistical reliability of `quorate compare`: interval coverage, false alarms and power.

The first tables are by drawn numbers: how often an interval holds the true mean, how often many equal methods show any
difference, and how often a method with 0.78 is shown to be worse than others with 0.95. Then a small recipe is
trained with many seeds, and again with another learning rate. Each comparison takes some of these runs at random, and
none twice, as if they were those of two recipes.

Reading: The results of the seeds are drawn from known distributions, so the truth is known. An interval should contain
the true mean in 97 % of the cases, and at most 3 % of the comparisons of equal methods should report a difference.
Chance moves these rates by up to 0.8 points.

Tukey's test is shown for comparison. It assumes that all methods are equally noisy, and raises many false alarms if
they are not.

In the last table, seven methods have a mean of 0.95, and one has 0.78. SD is the standard deviation between seeds.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import exp
from pathlib import Path
from typing import Any

import numpy as np
from scipy import stats

from benchmarks.support.figures import figure, run
from quorate.analyses.experiments.statistics import LEVEL, differences, interval
from quorate.analyses.experiments.trials import run_trials
from quorate.runs.recipe.recipe import Recipe, parse

DRAWN: dict[str, tuple[Callable[[np.random.Generator, int], Any], float]] = {
    "normal": (lambda rand, count: rand.normal(size=count), 0.0),
    "uniform": (lambda rand, count: rand.uniform(size=count), 0.5),
    "log-normal, sigma = 0.5": (lambda rand, count: rand.lognormal(0, 0.5, count), exp(0.125)),
    "exponential": (lambda rand, count: rand.exponential(size=count), 1.0),
    "accuracy near 1 (beta, 20 and 1)": (lambda rand, count: rand.beta(20, 1, count), 20 / 21),
    "log-normal, sigma = 1": (lambda rand, count: rand.lognormal(0, 1, count), exp(0.5)),
}
"""Distributions of results with their means."""
EXTREME = "log-normal, sigma = 1"
DEVIATIONS = {
    "2 methods": [1] * 2,
    "3 methods": [1] * 3,
    "8 methods": [1] * 8,
    "3 methods, one 10 times as noisy": [1, 1, 10],
    "8 methods, one 10 times as noisy": [1] * 7 + [10],
    "8 methods, four 10 times as noisy": [1] * 4 + [10] * 4,
    "8 methods, each twice as noisy as the last": [2**power for power in range(8)],
    "8 methods, each 4 times as noisy as the last": [4**power for power in range(8)],
}
"""Standard deviations of methods with equal means."""
BEHIND = {
    "SD 0.01": [0.01] * 8,
    "SD 0.02": [0.02] * 8,
    "SD 0.03": [0.03] * 8,
    "SD 0.03 for the worse method, 0.005 for the others": [0.005] * 7 + [0.03],
    "SD 0.07 for three of the better methods, 0.01 for the others": [0.07] * 3 + [0.01] * 5,
    "SD 0.3 for one of the better methods, 0.01 for the others": [0.3] + [0.01] * 7,
}
"""Standard deviations of eight methods, of which the last one is worse."""
RECIPE = """
workers = 2
[program]
name = "local_sgd"
steps = 60
[optimizer]
name = "sgd"
lr = {lr}
momentum = 0.9
"""
SEEDS = 5


def coverage(times: int) -> None:
    """Measure how often an interval holds the true mean."""
    rand = np.random.default_rng(0)
    for name, (draw, mean) in DRAWN.items():
        for seeds in (3, 5, 10):
            found = [interval([float(each) for each in draw(rand, seeds)]) for _ in range(times)]
            share = 100 * sum(each.low <= mean <= each.high for each in found) / times
            figure(
                f"intervals that hold the mean, {name}, {seeds} seeds", share, None if name == EXTREME else 90.0,
                table="intervals that contain the true mean", row=name, column=f"{seeds} seeds", unit="%",
            )  # fmt: skip


def _by_seed(table: Any) -> dict[str, dict[int, float]]:
    return {str(method): dict(enumerate(row.tolist())) for method, row in enumerate(table)}


def families(times: int) -> None:
    """Measure how often many methods show a false difference, and how often a true one."""
    rand = np.random.default_rng(0)
    for seeds in (3, 5, 10):
        for name, deviations in DEVIATIONS.items():
            count = len(deviations)
            tables = rand.normal(size=(times, count, seeds)) * np.array(deviations)[:, None]
            share = 100 * np.mean([any(each.shown for each in differences(_by_seed(table))) for table in tables])
            pooled = (tables - tables.mean(axis=1, keepdims=True)).var(axis=2, ddof=1).sum(axis=1) / (count - 1)
            critical = stats.studentized_range.ppf(LEVEL, count, (count - 1) * (seeds - 1))
            tukey = 100 * np.mean(np.ptp(tables.mean(axis=2), axis=1) > critical * np.sqrt(pooled / seeds))
            figure(
                f"equal methods that show a difference, {name}, {seeds} seeds", float(share), unit="%",
                table="false alarms: comparisons of equal methods that report a difference",
                row=name, column=f"{seeds} seeds", text=f"{share:.1f} %",
            )  # fmt: skip
            figure(
                f"equal methods that show a difference by Tukey's test, {name}, {seeds} seeds", float(tukey), unit="%",
                table="false alarms of Tukey's test", row=name, column=f"{seeds} seeds", text=f"{tukey:.1f} %",
            )  # fmt: skip
    for seeds in (3, 5):
        for name, deviations in BEHIND.items():
            tables = rand.normal([0.95] * 7 + [0.78], deviations, (times // 5, seeds, 8)).transpose(0, 2, 1)
            found = [differences(_by_seed(table)) for table in tables]
            shown = [any(each.other == "7" and each.interval.low > 0 for each in family) for family in found]
            figure(
                f"0.78 is shown to be worse than 0.95, {name}, {seeds} seeds", float(100 * np.mean(shown)), unit="%",
                table="power: comparisons that detect the worse method", row=name, column=f"{seeds} seeds",
            )  # fmt: skip


def recipes(lr: float, seeds: Sequence[int]) -> list[Recipe]:
    """Return a small recipe with some seeds."""
    made = parse(RECIPE.format(lr=lr), "small", Path())
    return [replace(made, seed=seed) for seed in seeds]


def found_differences(runs: int, times: int) -> None:
    """Compare equal recipes, and others whose effect is known from all their runs, each time by other seeds."""
    flat = [*recipes(0.1, range(runs)), *recipes(0.02, range(runs, runs + runs // 2))]
    values = np.array([each.measures["accuracy"] for each in run_trials(flat)])
    usual, slow, rand = values[:runs], values[runs:], np.random.default_rng(0)
    table = f"of {times:,} comparisons of {SEEDS} seeds each"
    for name, target, at_least in (
        ("equal recipes", 5.0, False),
        ("a learning rate of 0.02 instead of 0.1", 80.0, True),
    ):
        shown, is_equal = 0, not at_least
        for _ in range(times):
            drawn = rand.choice(usual, 2 * SEEDS, replace=False)
            other = drawn[SEEDS:] if is_equal else rand.choice(slow, SEEDS, replace=False)
            pair = {"one": drawn[:SEEDS], "other": other}
            by_seed = {key: dict(enumerate(each.tolist())) for key, each in pair.items()}
            shown += differences(by_seed)[0].shown
        effect = 0.0 if is_equal else 100 * float(usual.mean() - slow.mean())
        figure(
            f"comparisons that show a difference, {name}", 100 * shown / times, target, at_least=at_least,
            table=table, row=name, column="report a difference", unit="%", runs=len(flat),
        )  # fmt: skip
        figure(
            f"true difference, {name}", effect, table=table, row=name, column="true difference",
            text=f"{effect:.1f} points",
        )  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", choices=["intervals", "families", "differences"], help="a single table")
    parser.add_argument("--out", type=Path, help="where the runs of the small recipe are kept; default: nowhere")
    options = parser.parse_args()
    if options.only in (None, "intervals"):
        coverage(1_000 if options.quick else 5_000)
    if options.only in (None, "families"):
        families(50 if options.quick else 2_000)
    if options.only in (None, "differences"):
        before = Path.cwd()
        with tempfile.TemporaryDirectory() as folder:
            os.chdir(options.out or folder)
            found_differences(*((12, 200) if options.quick else (60, 2_000)))
            os.chdir(before)


if __name__ == "__main__":
    run(main)
