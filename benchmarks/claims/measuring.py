"""Where the figures of claims come from: simulations of ready recipes, and other benchmarks."""

from __future__ import annotations

import json
import math
import os
import subprocess
import tempfile
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

import quorate
from benchmarks.claims.claim import NotMeasured
from benchmarks.support.figures import PRINT_ONLY, data_folder
from benchmarks.support.paths import RESULTS, ROOT, find_scripts, python_command
from quorate.analyses.experiments.statistics import interval
from quorate.runs.result import Run


class Figures(dict[str, Mapping[str, Any]]):
    """A benchmark's figures by name."""

    def __missing__(self, name: str) -> Mapping[str, Any]:
        raise NotMeasured(f'there is no figure "{name}"')


class _TargetReached(Exception):
    """Stops a run early."""


def seeds(quick: bool) -> range:
    """Return the seeds of a claim's runs."""
    return range(1 if quick else 3)


def require_data(name: str) -> Path:
    """Return the folder of data sets, if it has the named one."""
    folder = data_folder()
    if folder is None or not (folder / name).is_dir():
        raise NotMeasured(f"QUORATE_DATA names no folder with {name}/")
    return folder


@contextmanager
def temporary_run(recipe: str, without: Sequence[str] = (), **options: Any) -> Iterator[Run]:
    """Simulate a ready recipe without some tables, and with options of `quorate.run`, in a temporary folder."""
    tables = tomllib.loads((ROOT / "recipes" / f"{recipe}.toml").read_text())
    for name in without:
        del tables[name]
    with tempfile.TemporaryDirectory() as folder:
        yield quorate.run(tables, out=Path(folder) / "run", **options)


def simulate(recipe: str, **options: Any) -> dict[str, Any]:
    """Simulate a ready recipe, and return its result."""
    with temporary_run(recipe, **options) as run:
        return run.result


def cost_to_target(recipe: str, cost: str, is_reached: Callable[[Mapping[str, float]], bool], **options: Any) -> float:
    """Return a metric, such as "step", at the first evaluation that reaches a target; inf if none does."""
    costs = []

    def stop_at_target(step: int, metrics: Mapping[str, float]) -> None:
        if is_reached(metrics):
            costs.append(step if cost == "step" else metrics[cost])
            raise _TargetReached

    with suppress(_TargetReached):
        simulate(recipe, on_evaluation=stop_at_target, **options)
    return min(costs, default=math.inf)


def read_stored(benchmark: str) -> Figures:
    """Return the newest stored figures of a benchmark."""
    runs = json.loads((RESULTS / f"{benchmark}.json").read_text())
    return Figures({each["figure"]: each for run in runs for each in run["figures"]})


@cache
def run_quick_form(benchmark: str) -> Figures:
    """Run a benchmark with `--quick`, and return its figures without storing them."""
    command = [*python_command(find_scripts()[benchmark]), "--quick"]
    printed = subprocess.check_output(command, cwd=ROOT, env=os.environ | {PRINT_ONLY: "1"}, text=True)
    lines = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
    for line in lines:
        if "skipped" in line:
            raise NotMeasured(line["skipped"])
    return Figures({line["figure"]: line for line in lines if "figure" in line})


def confidence_limits(values: Sequence[float]) -> tuple[float, float]:
    """Return the ends of the confidence interval of the mean; for one seed, its value twice."""
    if len(values) == 1:
        return values[0], values[0]
    found = interval(values)
    return found.low, found.high


def format_mean(values: Sequence[float], decimals: int) -> str:
    """Return the mean of seeds, with its confidence interval if there are several."""
    text = f"{sum(values) / len(values):.{decimals}f}"
    if len(values) == 1:
        return text
    low, high = confidence_limits(values)
    return f"{text} [{low:.{decimals}f}, {high:.{decimals}f}]"
