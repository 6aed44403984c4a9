"""A run of loops as its folder has recorded it, for the status, the page and the report."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from quorate.core.files import quote_path, to_json
from quorate.core.jsonl import append_line, read_lines
from quorate.core.locks import lock_file
from quorate.engines.grpc.control_plane import ClientStatus, Status
from quorate.engines.grpc.training_status import TrainingStatus
from quorate.loops.federation.server.measures import WORKER, is_logged, split_line
from quorate.loops.federation.server.storage import Saved
from quorate.runs import run_folder

_POINTS = 1000  # of a curve, at most
_WORKERS = 1000  # that are remembered
_OF_ONE_LINE = {"value_steps", "worker_totals", "written_at"}
_STATES = {"finished": "over"}


@dataclass
class Latest:
    """The last value of each column of the run or of a worker.

    Args:
        steps: The run's step for each column.
        time: The Unix time of the run's last round, or of the worker's last report.
    """

    columns: dict[str, float] = field(default_factory=dict)
    steps: dict[str, int] = field(default_factory=dict)
    time: float | None = None

    @property
    def traffic(self) -> tuple[int, int]:
        """The bytes that servers have received and sent."""
        return int(self.columns.get("bytes_up", 0)), int(self.columns.get("bytes_down", 0))

    def update(self, columns: Mapping[str, float], step: int, moment: float | None) -> None:
        """Take newer values."""
        self.columns.update(columns)
        self.steps.update(dict.fromkeys(columns, step))
        if columns and moment is not None:
            self.time = moment

    def drop_values_after(self, step: int) -> None:
        """Forget what was logged for later models."""
        for name in [name for name, at in self.steps.items() if at > step and is_logged(name)]:
            del self.columns[name], self.steps[name]

    def describe(self, step: int) -> TrainingStatus:
        """Return the status, given the steps that are done."""
        values = {name: each for name, each in self.columns.items() if is_logged(name)}
        return TrainingStatus(
            step,
            steps_per_second=self.columns.get("steps_per_second"),
            waiting_share=self.columns.get("waiting_share"),
            values=values,
            value_steps={name: self.steps[name] for name in values},
            age=None if self.time is None else max(0.0, time.time() - self.time),
        )


class Recorded:
    """Takes the lines of `metrics.jsonl` in their order, and keeps a summary whose size is limited."""

    def __init__(self) -> None:
        self.curves: dict[str, list[tuple[float, float]]] = {}
        """The steps and values of each of the run's columns."""
        self.step = 0
        self.last_line: Mapping[str, Any] = {}
        self.run = Latest()
        self.workers: dict[str, Latest] = {}
        self._steps: Counter[str] = Counter()
        self._spacing = 0.0
        self._reached = 0.0  # the run's time at `step`
        self._sums: dict[str, tuple[float, float]] = {}  # of each averaged column times its seconds, and of those

    def add(self, line: Mapping[str, Any], with_reports: bool = True) -> None:
        """Take the next line; one of an earlier step replaces those that the run has gone back behind.

        Args:
            with_reports: Whether to take the workers' columns, of which a running server has newer ones.
        """
        run, workers = split_line(line)
        if "step" not in run:
            return
        self.last_line = line
        step = int(run["step"])
        if step != self.step:
            self._move_to(step, run)
        written = line.get("written_at")
        moment = datetime.fromisoformat(written).timestamp() if isinstance(written, str) else None
        self.run.update(run, step, moment if line.get("worker_steps") else None)
        value_steps = line.get("value_steps", {})
        for name, value in run.items():
            curve = self.curves.setdefault(name, [])
            at = value_steps.get(name, step)
            if curve and curve[-1][0] >= at and is_logged(name):
                at, _ = curve.pop()
            self._add_point(curve, (at, value))
        self._steps = _count_steps(self._steps, line)
        for name in line.get("worker_steps", {}):
            self.find_worker(name)
        if with_reports:
            for name, own in workers.items():
                if own.get("steps_per_second") == 0:  # it has left, and the summary keeps how fast it was
                    del own["steps_per_second"]
                self.find_worker(name).update(own, step, moment)
                self.workers[name].steps |= {column: at for column, at in value_steps.items() if column in own}

    def find_worker(self, name: str) -> Latest:
        """Return a worker's columns, and make it the last one to be forgotten."""
        self.workers[name] = self.workers.pop(name, Latest())
        if len(self.workers) > _WORKERS:
            oldest = next(iter(self.workers))
            del self.workers[oldest], self._steps[oldest]
        return self.workers[name]

    def _move_to(self, step: int, run: Mapping[str, float]) -> None:
        seconds = run.get("clock_seconds", 0.0) - self._reached
        if step < self.step:
            self.curves = {name: [at for at in each if at[0] <= step] for name, each in self.curves.items()}
            for worker in self.workers.values():
                worker.drop_values_after(step)
        elif seconds > 0:
            means = {"waiting_share": run.get("waiting_share")}
            if run.get("steps_per_second"):  # which a line after a pause lacks
                speed = (step - self.step) / seconds
                means["steps_per_second"] = speed if self.run.columns else run["steps_per_second"]
            for name, mean in means.items():
                if mean is not None:
                    total, counted = self._sums.get(name, (0.0, 0.0))
                    self._sums[name] = (total + seconds * mean, counted + seconds)
        self._reached += seconds
        self.step = step

    def _add_point(self, curve: list[tuple[float, float]], point: tuple[float, float]) -> None:
        if len(curve) > 1 and curve[-1][0] - curve[-2][0] < self._spacing:
            curve.pop()  # it was kept only as the latest
        curve.append(point)
        if len(curve) > _POINTS:
            del curve[-2::-2]
            self._spacing = point[0] / len(curve)

    def describe_run(self, step: int) -> TrainingStatus:
        """Return the run's numbers, with the last values that were logged up to a step."""
        values = {}
        steps = {}
        for name in filter(is_logged, self.curves):
            point = next((each for each in reversed(self.curves[name]) if each[0] <= step), None)
            if point is not None:
                steps[name] = int(point[0])
                values[name] = point[1]
        return replace(self.run.describe(step), values=values, value_steps=steps)

    def describe_worker(self, name: str) -> TrainingStatus:
        """Return a worker's numbers at its last report."""
        return self.workers.get(name, Latest()).describe(self._steps[name])

    def describe(self, where: Path, facts: Mapping[str, Any]) -> Status:
        """Return the status after the last line, with the run's mean speed and waiting, given its `run.json`."""
        latest = self.run.columns
        means = {name: total / seconds for name, (total, seconds) in self._sums.items()}
        clients = [
            ClientStatus(number, name, "ended", None, 0, *own.traffic, 0, training=self.describe_worker(name))
            for number, (name, own) in enumerate(sorted(self.workers.items()))
        ]
        result = facts["result"] or {}
        training = replace(
            self.describe_run(self.step),
            steps=int(latest.get("total_steps", 0)) or None,
            steps_per_second=means.get("steps_per_second"),
            waiting_share=means.get("waiting_share"),
        )
        return Status(
            run=str(where.resolve()),
            state=_STATES.get(facts["status"], facts["status"]),
            round=int(latest.get("round", 0)),
            rounds=result.get("rounds"),
            seconds=result.get("clock_seconds", latest.get("clock_seconds", 0.0)),
            eta=0.0 if result else None,
            accuracy=None,
            clients=tuple(clients),
            error=facts.get("error") or "",
            training=training,
        )


def _count_steps(totals: Counter[str], line: Mapping[str, Any]) -> Counter[str]:
    """Return the steps of each worker after a line; those before it are changed in place."""
    if "worker_totals" in line:
        return Counter(line["worker_totals"])
    totals.update(line.get("worker_steps", {}))
    return totals


def describe_position(saved: Saved) -> dict[str, Any]:
    """Return the columns that say where a run is."""
    record = saved.record
    line = {"round": record.version, "step": record.step, "clock_seconds": saved.seconds, "period": record.pace.cycle}
    if record.pace.adaptive_rate:
        line["rate_factor"] = round(record.pace.boost, 3)
    total_steps = record.forecast_steps(saved.setup.settings.steps)
    if total_steps is not None:
        line["total_steps"] = total_steps
    return line


def repeat_columns(line: Mapping[str, Any], earlier: Mapping[str, Any], with_workers: bool) -> dict[str, Any]:
    """Return a line without a new round, completed by an earlier one, since readers expect the same columns in each.

    Args:
        with_workers: Whether to repeat the columns of single workers, too.
    """
    repeated = {name: each for name, each in earlier.items() if name not in line and name not in _OF_ONE_LINE}
    if not with_workers:
        repeated = {name: each for name, each in repeated.items() if not name.startswith(WORKER)}
    value_steps = dict(line.get("value_steps", {}))
    for name in filter(is_logged, repeated):
        step = earlier.get("value_steps", {}).get(name, earlier["step"])
        if step < line["step"]:
            value_steps[name] = step
    completed = {**line, **repeated}
    if value_steps:
        completed["value_steps"] = value_steps
    return completed


def append_metrics(where: Path, columns: Mapping[str, Any]) -> dict[str, Any]:
    """Add a line with the present time to `metrics.jsonl`, and return it."""
    line = {**columns, "written_at": datetime.now(UTC).isoformat(timespec="milliseconds")}
    append_line(where / "metrics.jsonl", to_json(line), drop_torn=True)
    return line


def append_event(where: Path, event: Mapping[str, Any]) -> None:
    """Add a line to `events.jsonl`; a problem has a `text`, and an event of the whole run a `note`."""
    append_line(where / "events.jsonl", to_json(event), drop_torn=True)


def record_rewind(where: Path, saved: Saved) -> None:
    """Record that a run is back at an earlier model, and the steps that each worker had made by then."""
    step = saved.record.step
    totals: Counter[str] = Counter()
    found: Counter[str] = Counter()
    last: dict[str, Any] = {"step": 0}
    reached: dict[str, Any] = {}  # the last line up to that step
    for line in read_lines(where / "metrics.jsonl"):
        if last["step"] < step <= line["step"] and "worker_totals" not in line:
            share = (step - last["step"]) / (line["step"] - last["step"])  # a line may have several rounds
            found = totals + Counter({name: round(share * each) for name, each in line["worker_steps"].items()})
        totals = _count_steps(totals, line)
        last = line
        if line["step"] <= step:
            reached = line
    kept = {name: last[name] for name in ("clock_seconds", "bytes_up", "bytes_down") if name in last}
    idle = {"worker_steps": {}, "worker_totals": dict(found), "workers": 0, "steps_per_second": 0.0}
    append_metrics(where, repeat_columns(describe_position(saved) | kept | idle, reached, with_workers=False))
    append_event(where, {"step": step, "note": f"an operator has rewound the run from step {last['step']}"})


def read_facts(where: Path) -> Mapping[str, Any]:
    """Return a run's `run.json`, in which a run whose server was killed has failed."""
    facts = run_folder.read(where)
    if facts["status"] != "running":
        return facts
    try:
        with lock_file(where / "lock", shared=True, wait=False):
            error = f"its server was killed; `quorate resume {quote_path(where)}` continues the run"
    except OSError:
        return facts
    return {**facts, "status": "failed", "error": error}


def read_killed_status(where: Path) -> Status | None:
    """Return the last status of a run of loops whose server does not answer; None if that is still running."""
    facts = read_facts(where)
    if facts["recipe"] is not None or facts["status"] == "running":
        return None
    return read_recorded(where).describe(where, facts)


def read_recorded(where: Path) -> Recorded:
    """Return the summary of a run folder's lines."""
    recorded = Recorded()
    for line in read_lines(where / "metrics.jsonl"):
        recorded.add(line)
    return recorded


def read_last_status(where: Path) -> Status | None:
    """Return the last status of a run of loops, or of a recipe; None if its server has not ended, or was killed."""
    from quorate.runs.federation import ended  # which loads the recipes' server

    facts = run_folder.read(where)
    if facts["status"] not in ended._STATES:
        return None
    if facts["recipe"] is None:
        return read_recorded(where).describe(where, facts)
    return ended._describe_run(where, facts)
