"""A tracker that keeps what it receives, and the values that it should receive."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorate.runs import run as runs
from quorate.runs.recipe.recipe import resolve
from quorate.runs.trackers import Tracker
from quorate.runs.trackers.selection import use_trackers
from tests.commands import stop_at

RECIPE = {
    "workers": 2,
    "task": {"name": "breast_cancer"},
    "program": {"name": "synchronous_sgd", "steps": 20, "batch": 8},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "record": {"metrics": 2, "evaluate": 10, "checkpoint": 8},
    "self_check": {"enabled": False},
}


class Memory(Tracker):
    def __init__(self):
        self.runs, self.values, self.statuses = [], [], []

    def destination(self):
        return "memory"

    def start(self, run):
        self.runs.append(run)
        return run.name

    def log(self, metrics):
        self.values += [(name, step, value) for step, values in metrics.items() for name, value in values.items()]

    def finish(self, status):
        self.statuses.append(status)


def recorded(folder):
    """Return the sorted (name, step, value) of all numbers in a run's metrics.jsonl."""
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    assert lines
    return sorted(
        (name, line["step"], value)
        for line in lines
        for name, value in line.items()
        if name != "step" and value is not None
    )


def without_times(values):
    """Return sorted values with only the steps of `wall_seconds`, which differ when a resumed run repeats steps."""
    return sorted((name, step, 0 if name == "wall_seconds" else value) for name, step, value in values)


def stop(tracker):
    with pytest.raises(KeyboardInterrupt), use_trackers(tracker):
        runs.simulate(resolve(RECIPE, "r", Path()), 2, Path("run"), progress=stop_at(14))
