"""The workers' reports as columns of `metrics.jsonl`, and back.

A line has the run's numbers since the last one: what scripts have logged, `steps_per_second`, `waiting_share`, and the
totals `bytes_up` and `bytes_down`. A worker's are named `worker/NAME/...`; a long run has them in fewer lines.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from math import isfinite
from typing import Any

from quorate.engines.grpc._training_status import TrainingStatus
from quorate.loops._log import NAME
from quorate.programs._rounds.messages import MOST_VALUES, Report

WORKER = "worker/"
_OF_SERVER = ("round", "step", "clock_seconds", "worker_steps", "period", "rate_factor", "workers", "total_steps")
_MEASURED = ("steps_per_second", "waiting_share", "bytes_up", "bytes_down")
_DETAILED_SHARE = 0.01  # of the run's time between two lines with the numbers of each worker


class _Sums:
    """Reports, whose values count by their steps."""

    def __init__(self) -> None:
        self.steps = 0
        self.seconds = 0.0
        self._waited = 0.0
        self._values: dict[str, float] = {}
        self._counts: Counter[str] = Counter()

    def add(self, report: Report, values: Mapping[str, float]) -> None:
        self.steps += report.steps
        self.seconds += report.seconds
        self._waited += min(report.waited, report.seconds)
        for name, value in values.items():
            self._counts[name] += max(1, report.steps)
            share = max(1, report.steps) / self._counts[name]
            self._values[name] = (1 - share) * self._values.get(name, 0.0) + share * value

    def describe(self) -> dict[str, float]:
        if not self.seconds:
            return dict(self._values)
        return {**self._values, "waiting_share": round(self._waited / self.seconds, 4)}

    def describe_worker(self) -> dict[str, float]:
        speed = {"steps_per_second": round(self.steps / self.seconds, 4)} if self.steps and self.seconds else {}
        return self.describe() | speed


class Measures:
    """Collects reports until a line is written."""

    def __init__(self) -> None:
        self.latest: dict[str, float] = {}
        """The last value of each of the run's columns."""
        self._names: set[str] = set()
        self._run = _Sums()
        self._workers: dict[str, _Sums] = {}
        self._traffic: dict[str, tuple[int, int]] = {}
        self._last: tuple[int, float] | None = None  # the step and the time of the last line
        self._detailed = 0.0
        self._first = (0, 0.0)

    def begin(self, step: int, seconds: float) -> None:
        """Measure the run's speed from a model on, which no round here has made."""
        self._first = (step, seconds)
        self._last = (step, seconds)

    def forecast_seconds(self, step: int, seconds: float, steps: int) -> float | None:
        """Return the time until the run has done `steps`, at this server's mean speed; None before its first round."""
        done = step - self._first[0]
        return (seconds - self._first[1]) * (steps - step) / done if done > 0 else None

    def add(self, worker: str, report: Report, traffic: tuple[int, int]) -> dict[str, float]:
        """Note a report, given the bytes from and to its worker; return that worker's columns."""
        values = self._name_columns(report.values)
        latest = _Sums()
        for each in (self._run, self._workers.setdefault(worker, _Sums()), latest):
            each.add(report, values)
        self._traffic[worker] = traffic
        return latest.describe_worker()

    def add_means(self, means: Mapping[str, float]) -> None:
        """Note logged values that are known only for the run."""
        self._run.add(Report(steps=0, seconds=0, waited=0), self._name_columns(means))

    def _name_columns(self, logged: Mapping[str, float]) -> dict[str, float]:
        values = {}
        for name, value in logged.items():
            if NAME.fullmatch(name) and (name in self._names or len(self._names) < MOST_VALUES):
                self._names.add(name)
                is_taken = name in _OF_SERVER + _MEASURED or name.startswith(WORKER)
                values[f"script/{name}" if is_taken else name] = value
        return values

    def take_columns(self, step: int, seconds: float, traffic: tuple[int, int], is_last: bool) -> dict[str, float]:
        """Return the columns of a line, given the bytes from and to all workers."""
        columns = self._run.describe() | {"bytes_up": traffic[0], "bytes_down": traffic[1]}
        if self._last is not None and step > self._last[0] and seconds > self._last[1]:
            columns["steps_per_second"] = round((step - self._last[0]) / (seconds - self._last[1]), 4)
        self._run = _Sums()
        self._last = (step, seconds)
        self.latest = self.latest | columns
        if is_last or seconds >= self._detailed * (1 + _DETAILED_SHARE):
            self._detailed = seconds
            for worker, sums in self._workers.items():
                up, down = self._traffic[worker]
                own = sums.describe_worker() | {"bytes_up": up, "bytes_down": down}
                columns |= {f"{WORKER}{worker}/{name}": value for name, value in own.items()}
            self._workers.clear()
            self._traffic.clear()
        return columns


def split_line(line: Mapping[str, Any]) -> tuple[dict[str, float], dict[str, dict[str, float]]]:
    """Return the numbers of a line: the run's, and those of each worker."""
    run: dict[str, float] = {}
    workers: dict[str, dict[str, float]] = {}
    for key, value in line.items():
        if not isinstance(value, int | float) or not isfinite(value):
            continue
        if key.startswith(WORKER):
            worker, _, name = key.removeprefix(WORKER).partition("/")
            workers.setdefault(worker, {})[name] = value
        else:
            run[key] = value
    return run, workers


def describe_training(columns: Mapping[str, float], step: int, steps: int | None = None) -> TrainingStatus:
    """Return the status for the columns of the run or of a worker."""
    values = {name: each for name, each in columns.items() if name not in _OF_SERVER + _MEASURED}
    return TrainingStatus(step, steps, columns.get("steps_per_second"), columns.get("waiting_share"), values)
