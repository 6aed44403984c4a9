"""A run of loops as its folder has recorded it, for the page, the report, and the status after its end."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate.core.jsonl import read_lines
from quorate.engines.grpc.control_plane import ClientStatus, Status
from quorate.loops._federation.server.measures import describe_training, split_line
from quorate.runs import run_folder

_POINTS = 1000  # of a curve, at most
_WORKERS = 1000  # that are remembered
_AVERAGED = {"steps_per_second", "waiting_share"}
_STATES = {"finished": "over"}


class Recorded:
    """Takes the lines of `metrics.jsonl` in their order, and keeps a summary whose size is limited."""

    def __init__(self) -> None:
        self.curves: dict[str, list[tuple[float, float]]] = {}
        """The steps and values of each of the run's columns."""
        self._latest: dict[str, float] = {}
        self._workers: dict[str, dict[str, float]] = {}
        self._steps: Counter[str] = Counter()
        self._spacing = 0.0
        self._sums: dict[str, tuple[float, float]] = {}  # of each column times its seconds, and of those

    def add(self, line: Mapping[str, Any]) -> None:
        """Take the next line; one of an earlier step replaces those that the run has gone back behind."""
        run, workers = split_line(line)
        if "step" not in run:
            return
        if run["step"] < self._latest.get("step", 0):
            self.curves = {name: [at for at in each if at[0] < run["step"]] for name, each in self.curves.items()}
        seconds = max(0.0, run.get("clock_seconds", 0.0) - self._latest.get("clock_seconds", 0.0))
        for name in run.keys() & _AVERAGED:
            total, time = self._sums.get(name, (0.0, 0.0))
            self._sums[name] = (total + seconds * run[name], time + seconds)
        self._latest |= run
        for name, value in run.items():
            self._add_point(self.curves.setdefault(name, []), (run["step"], value))
        self._steps.update(line.get("worker_steps", {}))
        for name in (*line.get("worker_steps", {}), *workers):
            self._workers[name] = self._workers.pop(name, {}) | workers.get(name, {})
        while len(self._workers) > _WORKERS:
            oldest = next(iter(self._workers))
            del self._workers[oldest], self._steps[oldest]

    def _add_point(self, curve: list[tuple[float, float]], point: tuple[float, float]) -> None:
        if len(curve) > 1 and curve[-1][0] - curve[-2][0] < self._spacing:
            curve.pop()  # it was kept only as the latest
        curve.append(point)
        if len(curve) > _POINTS:
            del curve[-2::-2]
            self._spacing = point[0] / len(curve)

    def describe(self, where: Path, facts: Mapping[str, Any]) -> Status:
        """Return the status after the last line, with the run's mean speed and waiting, given its `run.json`."""
        latest = self._latest | {name: total / time for name, (total, time) in self._sums.items() if time}
        clients = []
        for number, (name, own) in enumerate(sorted(self._workers.items())):
            traffic = (int(own.get("bytes_up", 0)), int(own.get("bytes_down", 0)))
            training = describe_training(own, self._steps[name])
            clients.append(ClientStatus(number, name, "ended", None, 0, *traffic, 0, training=training))
        result = facts["result"] or {}
        total = int(latest.get("total_steps", 0))
        return Status(
            run=str(where.resolve()),
            state=_STATES.get(facts["status"], facts["status"]),
            round=int(latest.get("round", 0)),
            rounds=result.get("rounds"),
            seconds=result.get("clock_seconds", latest.get("clock_seconds", 0.0)),
            eta=0.0 if result else None,
            accuracy=None,
            clients=tuple(clients),
            error=facts["error"] or "",
            training=describe_training(latest, int(latest.get("step", 0)), total or None),
        )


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
