"""Statistical reliability of `quorate compare`: interval coverage, false alarms and power.

The first tables are by drawn numbers: how often an interval holds the true mean, how often many equal methods show any
difference, and how often a method with 0.78 is shown to be worse than others with 0.95. Then a small recipe is
trained with many seeds, and again with another learning rate. Each comparison takes some of these runs at random, and
none twice, as if they were those of two recipes. The last table compares `quorate sweep` with two processes that train
the same recipes one after the other, and nothing else; and a sweep that was interrupted and continued with one that was
not.

Reading: intervals use Student's t at the 97 % level; rows of the coverage table are the distribution of results over
seeds. With strongly skewed results, a few seeds miss the rare large values. Among equal methods, at most 3 % of
comparisons should report a difference; parentheses hold the rate of Tukey's test, which pools all variances.
"Deviation" is the standard deviation over seeds.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from math import exp
from pathlib import Path
from typing import Any

import numpy as np
from scipy import stats

from benchmarks.support.figures import figure, run
from quorate.runs.recipe.recipe import Recipe, parse
from quorate.studies.experiments.statistics import LEVEL, differences, interval
from quorate.studies.experiments.trials import TRIALS, run_trials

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
    "deviation 0.01": [0.01] * 8,
    "deviation 0.02": [0.02] * 8,
    "deviation 0.03": [0.03] * 8,
    "deviation 0.005, of the worse one 0.03": [0.005] * 7 + [0.03],
    "deviation 0.01, of three others 0.07": [0.07] * 3 + [0.01] * 5,
    "deviation 0.01, of another one 0.3": [0.3] + [0.01] * 7,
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
ALGORITHMS, RATES, SEEDS = ("fed_avg", "fed_prox", "scaffold"), (0.03, 0.1, 0.3), 5
CHANGES = {"program.rounds": 20, "comparison.clients": 0, "workers": 20}
BARE = """
import sys
from dataclasses import replace
from pathlib import Path
from quorate.runs import run
from quorate.studies.experiments.variants import Variant, parse, variants
from quorate.runs.recipe.given import build_recipe_source
from quorate.runs.run_folder import WITHOUT_REPORT
source = build_recipe_source("federated/fed_avg", {})
recipes = [(each.recipe, seed) for each in variants(Variant("", source), parse(sys.argv[3:])) for seed in range(SEEDS)]
for number, (recipe, seed) in enumerate(recipes):
    if number % 2 == int(sys.argv[1]):
        where = Path(sys.argv[2]) / str(number)
        run.simulate(replace(recipe, seed=seed), recipe.workers, where, more={WITHOUT_REPORT: "bare"})
"""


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
                table=("false alarms: comparisons of equal methods that report a"
" difference"), row=name, column=f"{seeds} seeds",
                text=f"{share:.1f} % ({tukey:.1f} %)",
            )  # fmt: skip
    for seeds in (3, 5):
        for name, deviations in BEHIND.items():
            tables = rand.normal([0.95] * 7 + [0.78], deviations, (times // 5, seeds, 8)).transpose(0, 2, 1)
            found = [differences(_by_seed(table)) for table in tables]
            shown = [any(each.other == "7" and each.interval.low > 0 for each in family) for family in found]
            figure(
                f"0.78 is shown to be worse than 0.95, {name}, {seeds} seeds", float(100 * np.mean(shown)), unit="%",
                table=("power: among 8 methods, one with 0.78 is found worse than one with"
" 0.95"), row=name, column=f"{seeds} seeds",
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


def _seconds(session: int) -> dict[int, float]:
    """Return the processor time of each process of a session, by its id."""
    found = {}
    for place in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            words = place.read_text().rpartition(")")[2].split()
            if int(words[3]) == session:
                found[int(place.parent.name)] = (int(words[11]) + int(words[12])) / os.sysconf("SC_CLK_TCK")
    return found


class Command:
    """A command of this Python, and how long it and all that it starts compute."""

    def __init__(self, words: Sequence[str], folder: Path) -> None:
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        self._output = tempfile.TemporaryFile("w+")  # noqa: SIM115 - closed with the object
        self.process = subprocess.Popen(
            [sys.executable, *words], cwd=folder, env=environment, stdout=self._output, stderr=subprocess.DEVNULL,
            start_new_session=True,
        )  # fmt: skip
        self._known = dict[int, float]()

    def ended(self) -> bool:
        """Return whether it has ended; to be called often, as processes that have ended are not counted any more."""
        self._known |= _seconds(self.process.pid)
        time.sleep(0.2)
        return self.process.poll() is not None

    @property
    def seconds(self) -> float:
        """The processor time of all its processes."""
        return sum(self._known.values())

    def table(self) -> Any:
        """Return what a sweep has printed as JSON."""
        self._output.seek(0)
        return json.loads(self._output.read().splitlines()[-1])["variants"]


def _completed(commands: Sequence[Command]) -> tuple[float, float]:
    """Wait for commands, and return the time that passed, and their processor time."""
    began = time.perf_counter()
    while [each for each in commands if not each.ended()]:
        pass
    assert [each.process.returncode for each in commands] == [0] * len(commands)
    return time.perf_counter() - began, sum(each.seconds for each in commands)


def sweeps(quick: bool) -> None:
    """Measure what a sweep costs besides its runs, and whether it can be interrupted."""
    seeds = 2 if quick else SEEDS
    values = [f"algorithm.name={','.join(ALGORITHMS)}", f"optimizer.lr={','.join(map(str, RATES))}"]
    values += [f"{key}={5 if quick and key == 'program.rounds' else value}" for key, value in CHANGES.items()]
    sweep = ["-m", "quorate", "sweep", "federated/fed_avg", *values, "--seeds", str(seeds), "--json"]
    sweep += ["--processes", "2"]
    code, rows = BARE.replace("SEEDS", str(seeds)), len(ALGORITHMS) * len(RATES) * seeds
    with tempfile.TemporaryDirectory() as name:
        bare = _completed([Command(["-c", code, str(part), "bare", *values], Path(name)) for part in (0, 1)])
        whole = Command(sweep, Path(name))
        taken = _completed([whole])
    title = f"a sweep of {rows} runs, over the bare runs on two cores"
    for place, what in enumerate(("time", "processor time")):
        figure(
            f"{what} of a sweep over that of its runs", taken[place] / bare[place], 1.1, at_least=False,
            table=title, row=what, unit="x", seconds=[bare[place], taken[place]],
        )  # fmt: skip
    with tempfile.TemporaryDirectory() as name:
        first, folder = Command(sweep, Path(name)), Path(name) / TRIALS
        while not first.ended() and len(list(folder.glob("*/run.json"))) < rows // 2:
            pass
        first.process.send_signal(signal.SIGINT)
        status = first.process.wait()
        again = Command(sweep, Path(name))
        _completed([again])
    same = status == 130 and again.table() == whole.table()
    figure(
        "interrupted and continued sweep with the same table", int(same), 1, table=title,
        row="interrupted and continued", text="the same table" if same else "another table",
    )  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", choices=["intervals", "families", "differences", "sweep"], help="a single table")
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
    if options.only in (None, "sweep"):
        sweeps(options.quick)


if __name__ == "__main__":
    run(main)
