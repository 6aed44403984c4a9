"""A tracker that keeps what it receives, and the values that it should receive."""

from __future__ import annotations

import json

from quorate.runs.trackers import Tracker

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
