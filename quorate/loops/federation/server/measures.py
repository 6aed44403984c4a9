"""The workers' reports as columns of `metrics.jsonl`, and back.

A line has what scripts have logged since the last one, `waiting_share`, the present `steps_per_second` and `workers`,
and the totals `bytes_up` and `bytes_down`. A worker's are named `worker/NAME/...`; a long run has them in fewer lines.
`value_steps` has the steps of values that were reported before the line's step. A line without a new round has
empty `worker_steps`, and repeats the run's other columns; that of a rewind has `worker_totals`, the steps of each
worker up to that model.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from math import isfinite
from typing import Any, NamedTuple

from quorate.loops.log import is_name
from quorate.programs.rounds.messages import MOST_VALUES, Report

WORKER = "worker/"
_OF_SERVER = ("round", "step", "clock_seconds", "worker_steps", "period", "rate_factor", "workers", "total_steps")
_MEASURED = ("steps_per_second", "waiting_share", "bytes_up", "bytes_down")
_RESERVED = {*_OF_SERVER, *_MEASURED, "value_steps", "worker_totals", "written_at"}
_DETAILED_SHARE = 0.01  # of the run's time between two lines with the numbers of each worker


class _Value(NamedTuple):
    value: float
    weight: int
    step: int


class _Times:
    """The sums of reports' steps and seconds."""

    def __init__(self) -> None:
        self._steps = 0
        self._seconds = 0.0
        self._waited = 0.0

    def add(self, report: Report) -> None:
        if report.steps:  # otherwise its time has passed after the loop
            self._steps += report.steps
            self._seconds += report.seconds
            self._waited += min(report.waited, report.seconds)

    def describe(self) -> dict[str, float]:
        return {"waiting_share": round(self._waited / self._seconds, 4)} if self._seconds else {}

    def describe_worker(self) -> dict[str, float]:
        speed = {"steps_per_second": round(self._steps / self._seconds, 4)} if self._seconds else {}
        return self.describe() | speed


class Measures:
    """Collects reports until a line is written.

    A logged value is averaged over the workers, but never over one worker's reports, which may be of two validations.
    """

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._values: dict[str, dict[str | None, _Value]] = {}  # by column and worker; None stands for all workers
        self._run = _Times()
        self._times: dict[str, _Times] = {}
        self._workers: dict[str, dict[str, float]] = {}
        self._detailed = 0.0

    @property
    def has_values(self) -> bool:
        """Whether a logged value of the run or of a worker is in no line yet."""
        return bool(self._values) or any(is_logged(name) for each in self._workers.values() for name in each)

    def would_replace(self, worker: str | None, logged: Mapping[str, float]) -> bool:
        """Return whether a worker's earlier value of one of these names is in no line yet."""
        return any(worker in self._values.get(name, ()) for name in self._name_columns(logged))

    def add(self, worker: str, report: Report, step: int, traffic: tuple[int, int]) -> dict[str, float]:
        """Note a report, given the bytes from and to its worker; return that worker's columns."""
        values = self._name_columns(report.values)
        for name, value in values.items():
            self._values.setdefault(name, {})[worker] = _Value(value, max(1, report.steps), step)
        latest = _Times()
        times = self._times.setdefault(worker, _Times())
        for each in (self._run, times, latest):
            each.add(report)
        own = self._workers.setdefault(worker, {})
        own.update(values | times.describe_worker(), bytes_up=traffic[0], bytes_down=traffic[1])
        return values | latest.describe_worker()

    def add_means(self, means: Mapping[str, float], step: int) -> None:
        """Note logged values that are known only for the run."""
        for name, value in self._name_columns(means).items():
            self._values[name] = {None: _Value(value, 1, step)}

    def note_absence(self, worker: str) -> None:
        """Let the next line say that a worker makes no steps."""
        self._workers.setdefault(worker, {})["steps_per_second"] = 0.0
        self._detailed = 0.0

    def _name_columns(self, logged: Mapping[str, float]) -> dict[str, float]:
        values = {}
        for name, value in logged.items():
            if is_name(name) and (name in self._names or len(self._names) < MOST_VALUES):
                self._names.add(name)
                is_free = is_logged(re.sub("^(script/)+", "", name))  # `step` and `script/step` stay distinct
                values[name if is_free else f"script/{name}"] = value
        return values

    def take_columns(self, step: int, seconds: float, may_be_last: bool, keeps_values: bool = False) -> dict[str, Any]:
        """Return the columns of a line; with `keeps_values`, the logged values count for the next one, too."""
        columns: dict[str, Any] = self._run.describe()
        for name, of_workers in self._values.items():
            values = of_workers.values()
            total = sum(each.weight for each in values)
            columns[name] = sum(each.weight / total * each.value for each in values)
            reported = max(each.step for each in values)
            if reported < step:
                columns.setdefault("value_steps", {})[name] = reported
        self._run = _Times()
        if not keeps_values:
            self._values.clear()
        if may_be_last or seconds >= self._detailed * (1 + _DETAILED_SHARE):
            self._detailed = seconds
            for worker, own in self._workers.items():
                columns |= {f"{WORKER}{worker}/{name}": value for name, value in own.items()}
            self._workers.clear()
            self._times.clear()
        return columns


def is_logged(column: str) -> bool:
    """Return whether a column is a script's, and not the server's."""
    return column not in _RESERVED and not column.startswith(WORKER)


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
