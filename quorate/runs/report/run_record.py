"""Reads an untrusted run folder: it may belong to a killed run, or come from somebody else.

Only the last line of `metrics.jsonl` may be cut short; any other damage is an error that names the file.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from quorate.core.errors import DataError, QuorateError
from quorate.core.jsonl import read_records
from quorate.core.run_facts import is_simulated
from quorate.runs.report.methods import RunIdentity, name_runs

Floats = NDArray[np.float64]

KINDS = ("computing", "sending", "waiting")
PASSES = ("forward", "backward", "input_gradient", "weight_gradient")
_STARTED = re.compile(r"-\d{8}-\d{6}(-\d+)?$")  # at the end of a name that `run_folder.unused_folder_path` has made
_HASHED = re.compile(r"-[0-9a-f]{16}(-\d+)?$")  # at the end of the name of an experiment's trial
COSTS = ("steps", "clock_seconds", "wall_seconds", "bytes")
ENERGY = ("joules", "machine_joules", "network_joules", "money", "grams")


@dataclass(frozen=True)
class Worker:
    """Totals of one worker over the whole run; sending may overlap computing."""

    rank: int
    host: str | None
    sent_bytes: float
    received_bytes: float
    sent_messages: float
    computing_seconds: float
    sending_seconds: float
    waiting_seconds: float


@dataclass(frozen=True)
class Trace:
    """The communication and the timeline of a run.

    Args:
        size: number of workers.
        seconds: how long the run took, on its own clock.
        workers: one entry per worker, in the order of the file.
        links: (m, 4), a row per link: from rank, to rank, bytes, messages.
        until: end of the recorded timeline, in seconds.
        intervals: kind -> (m, 3), a row per interval: rank, start and end in seconds.
        passes: the passes in a pipeline's first steps: kind -> (m, 5): rank, part, micro-batch, start and end in
            seconds.
    """

    size: int
    seconds: float
    workers: tuple[Worker, ...]
    links: Floats
    until: float
    intervals: Mapping[str, Floats]
    passes: Mapping[str, Floats] = field(default_factory=dict)


@dataclass(frozen=True)
class Result:
    """The result of a run, or the progress of an unfinished one; None: unknown.

    Args:
        costs: the known costs per "worker" and "server", by name; see `quorate.runs.costs.machine_costs`.
        energy: joules, money and grams of CO2, by name, where known; see `quorate.runs.costs.energy`.
        energy_source: "measured" or "modelled".
        currency: the currency of the money in `energy`.
    """

    accuracy: float | None = None
    loss: float | None = None
    steps: float | None = None
    clock_seconds: float | None = None
    wall_seconds: float | None = None
    bytes: float | None = None
    parameters_sha256: str | None = None
    costs: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    energy: Mapping[str, float] = field(default_factory=dict)
    energy_source: str | None = None
    currency: str | None = None


@dataclass(frozen=True)
class RunRecord:
    """The content of a run folder.

    Args:
        folder: the run folder; its last component is the run's name.
        facts: the entries of `run.json`, except for the result.
        result: the result, or the last known numbers of a run without one.
        recipe: the resolved recipe, or "" if there is none.
        metrics: a mapping per line from a metric's name to its value, without nulls.
        trace: the trace; None for a run that was killed before it wrote one.
        diverged: whether the final test loss was not finite; a `run.json` before 0.3 calls such a run finished.
    """

    folder: Path
    facts: Mapping[str, Any]
    result: Result
    recipe: str
    metrics: tuple[Mapping[str, float], ...]
    trace: Trace | None
    diverged: bool = False

    @property
    def name(self) -> str:
        return self.folder.name

    @property
    def finished(self) -> bool:
        return self.status == "finished"

    @property
    def status(self) -> str:
        """The run's status in `run.json`, or "diverged" if it finished with a non-finite test loss."""
        status = str(self.facts.get("status"))
        return "diverged" if status == "finished" and self.diverged else status

    @property
    def federated(self) -> bool:
        """Whether the run is a federation, which has rounds and clients."""
        return self.facts.get("federated") is True

    @property
    def is_regression(self) -> bool:
        """Whether the run fitted a regression or only scored a model, and so has no learning curves."""
        return self.facts.get("workload") in ("regression", "evaluation")

    @property
    def virtual(self) -> bool:
        """Whether the run was simulated, so that its times are those of the virtual clock."""
        return is_simulated(self.facts)


def load(folder: Path) -> RunRecord:
    """Read a run folder.

    Raises:
        QuorateError: if it is no run folder, or a file in it is damaged.
    """
    folder = Path(folder)
    if not (folder / "run.json").is_file():
        raise QuorateError(
            f"`{folder}` is not a run folder: it has no run.json",
            "a run folder is printed at the end of `quorate run`",
        )
    facts = _require_object(_read_json(folder / "run.json"), folder / "run.json")
    if facts.get("engine") == "federation" and facts.get("recipe", "") is None:
        raise QuorateError(f"`{folder}` has no recipe, so it has only a report of its own", "quorate report RUN")
    recipe, metrics, trace = (folder / name for name in ("recipe.toml", "metrics.jsonl", "trace.json"))
    points, diverged = _read_metrics(metrics) if metrics.is_file() else ((), False)
    outcome = facts.pop("result", None)
    return RunRecord(
        folder=folder.resolve(),
        facts=facts,
        result=_result_from_metrics(points)
        if outcome is None
        else _parse_result(_require_object(outcome, folder / "run.json"), folder),
        recipe=read_text_leniently(recipe) if recipe.is_file() else "",
        metrics=points,
        trace=_read_trace(trace) if trace.is_file() else None,
        diverged=diverged,
    )


def unique_run_names(records: Sequence[RunRecord]) -> list[str]:
    """Return a short, unique name for each run.

    It is the name of the run's folder, or the run's settings if the folders differ only by a suffix.
    """
    chosen = _name_by_settings(records) or [_STARTED.sub("", record.name) for record in records]
    if len(records) == 1 or len(set(chosen)) < len(chosen):
        chosen = [record.name for record in records]
    if len(set(chosen)) < len(chosen):
        chosen = [f"{record.folder.parent.name}/{record.name}" for record in records]
    if len(set(chosen)) < len(chosen):
        chosen = [f"{name} ({i})" for i, name in enumerate(chosen, start=1)]
    return chosen


def name_methods(records: Sequence[RunRecord]) -> list[str]:
    """Return the name of each run's method, by the settings in which it differs from the others."""
    return name_runs(
        [RunIdentity(each.name, each.recipe, each.facts, each.result.parameters_sha256) for each in records]
    )


def line_names(records: Sequence[RunRecord]) -> list[str]:
    """Return the name of each run's line in a chart; seeds share a line if runs are named by their settings."""
    return name_methods(records) if _name_by_settings(records) else unique_run_names(records)


def _name_by_settings(records: Sequence[RunRecord]) -> list[str]:
    """Name each run by its settings and, if needed, its seed; [] if the folders have better names."""
    stems = [_STARTED.sub("", record.name) for record in records if _STARTED.search(record.name)]
    if len(set(stems)) == len(stems) and not any(_HASHED.search(record.name) for record in records):
        return []
    methods = name_methods(records)
    found = [
        name if methods.count(name) == 1 else f"{name}, seed {record.facts.get('seed')}"
        for name, record in zip(methods, records, strict=True)
    ]
    return found if len(set(found)) == len(found) else []


def _damaged_file_error(path: Path, what: str) -> DataError:
    hint = "repeat the run, or copy its folder again"
    if path.name == "trace.json":
        hint = f"remove `{path}` to see the report without the figures of the workers"
    return DataError(f"`{path}` is damaged: {what}", hint)


def read_text_leniently(path: Path) -> str:
    """Read a file as UTF-8, with invalid bytes replaced; raise DataError if it can't be read."""
    try:
        return path.read_bytes().decode("utf-8", errors="replace")
    except OSError as error:
        raise DataError(f"`{path}` can't be read: {error.strerror}") from error


def _read_json(path: Path) -> Any:
    try:
        return json.loads(read_text_leniently(path))
    except (ValueError, RecursionError) as error:
        raise _damaged_file_error(path, f"it is not valid JSON ({error})") from error


def _require_object(value: Any, path: Path) -> dict[str, Any]:
    """Return a JSON value if it is an object; otherwise raise DataError for the file at `path`."""
    if not isinstance(value, dict):
        raise _damaged_file_error(path, f"an object was expected, got {str(value)[:40]}")
    return value


def _float_or_none(value: Any) -> float | None:
    """Return an int or float as a float (infinity on overflow), and None for bools and other types."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    try:
        return float(value)
    except OverflowError:
        return math.inf


def _require_non_negative(value: Mapping[str, Any], key: str, path: Path) -> float:
    """Return `value[key]` if it is a finite number of at least 0; otherwise raise DataError for the file at `path`."""
    number = _float_or_none(value.get(key))
    if number is None or not 0 <= number < math.inf:
        raise _damaged_file_error(path, f"`{key}` must be a number of at least 0, got {value.get(key)!r}")
    return number


def _read_metrics(path: Path) -> tuple[tuple[Mapping[str, float], ...], bool]:
    """Return the numeric values of each line of a metrics file, and whether the last test loss was not finite."""
    points, diverged = list[Mapping[str, float]](), False
    hint = "repeat the run, or copy its folder again"
    for raw in read_records(path, lambda line: _require_object(line, path), "is not valid JSON", hint):
        for key in ("step", "clock_seconds", "bytes"):
            _require_non_negative(raw, key, path)
        if "test_loss" in raw:
            loss = _float_or_none(raw["test_loss"])
            diverged = loss is None or not math.isfinite(loss)
        points.append({key: number for key, value in raw.items() if (number := _float_or_none(value)) is not None})
    return tuple(points), diverged


def _parse_result(raw: Mapping[str, Any], folder: Path) -> Result:
    digest, path = raw.get("parameters_sha256"), folder / "run.json"
    energy = _require_object(raw.get("energy") or {}, path)
    source, currency = energy.get("source"), energy.get("currency")
    return Result(
        accuracy=_float_or_none(raw.get("accuracy")),
        loss=_float_or_none(raw.get("loss")),
        **{key: _require_non_negative(raw, key, folder / "run.json") for key in COSTS},
        parameters_sha256=digest if isinstance(digest, str) else None,
        costs=_parse_costs(raw.get("costs"), path),
        energy={name: _require_non_negative(energy, name, path) for name in ENERGY if energy.get(name) is not None},
        energy_source=source if isinstance(source, str) else None,
        currency=currency if isinstance(currency, str) else None,
    )


def _parse_costs(raw: Any, path: Path) -> dict[str, dict[str, float]]:
    """Validate the recorded costs, and return them by role and name, leaving out empty entries."""
    return {
        role: {name: _require_non_negative(costs, name, path) for name, value in costs.items() if value is not None}
        for role, costs in _require_object(raw or {}, path).items()
        if _require_object(costs or {}, path)
    }


def _result_from_metrics(points: Sequence[Mapping[str, float]]) -> Result:
    """Build the `Result` of an unfinished run from the last recorded value of each metric."""

    def last(*keys: str) -> float | None:
        """Return the most recent recorded value of any of these metrics; None if there is none."""
        return next((point[key] for point in reversed(points) for key in keys if key in point), None)

    return Result(
        last("accuracy"), last("test_loss"), last("step"), last("clock_seconds"), last("wall_seconds"), last("bytes")
    )


def _read_trace(path: Path) -> Trace:
    """Read and validate a run's trace file: its workers, the traffic between them, and the timeline."""
    raw = _require_object(_read_json(path), path)
    size = int(_require_non_negative(raw, "size", path))
    timeline = _require_object(raw.get("timeline") or {}, path)
    by_kind: dict[str, list[Any]] = {kind: [] for kind in KINDS}
    workers = [_parse_worker(_require_object(entry, path), path) for entry in _require_list(raw.get("workers"), path)]
    for entry in _require_list(timeline.get("intervals"), path):
        if not isinstance(entry, list) or len(entry) != 4:
            raise _damaged_file_error(path, f"an interval must be [rank, kind, start, end], got {str(entry)[:80]}")
        if isinstance(entry[1], str) and entry[1] in by_kind:
            by_kind[entry[1]].append((entry[0], entry[2], entry[3]))
    passes: dict[str, list[Any]] = {}
    for entry in _require_list(timeline.get("passes"), path):
        if not isinstance(entry, list) or len(entry) != 6:
            raise _damaged_file_error(
                path, f"a pass must be [rank, kind, part, micro-batch, start, end], got {str(entry)[:80]}"
            )
        if isinstance(entry[1], str) and entry[1] in PASSES:
            passes.setdefault(entry[1], []).append((entry[0], *entry[2:]))
    links = _parse_number_rows(_require_list(raw.get("links"), path), 4, path)
    ranks = np.concatenate([links[:, :2].ravel(), [worker.rank for worker in workers]])
    if size > 10**9:
        raise _damaged_file_error(path, f"{size} workers are more than this report can count")
    if len(ranks) and ranks.max() >= size:
        raise _damaged_file_error(path, f"it names rank {ranks.max():.0f} of {size} workers")
    return Trace(
        size=size,
        seconds=_require_non_negative(raw, "seconds", path),
        workers=tuple(workers),
        links=links,
        until=_float_or_none(timeline.get("until")) or 0.0,
        intervals={kind: _parse_number_rows(entries, 3, path) for kind, entries in by_kind.items()},
        passes={kind: _parse_number_rows(entries, 5, path) for kind, entries in passes.items()},
    )


def _parse_worker(raw: Mapping[str, Any], path: Path) -> Worker:
    """Validate a trace's entry for one worker, and return its rank, host and measurements."""
    host = raw.get("host")
    measures = {key: _require_non_negative(raw, key, path) for key in list(Worker.__annotations__)[2:]}
    return Worker(int(_require_non_negative(raw, "rank", path)), host if isinstance(host, str) else None, **measures)


def _require_list(value: Any, path: Path) -> list[Any]:
    """Return a list unchanged, or an empty list for None; otherwise report the file as damaged."""
    if value is not None and not isinstance(value, list):
        raise _damaged_file_error(path, f"a list was expected, got {str(value)[:40]}")
    return value or []


def _parse_number_rows(entries: Sequence[Any], width: int, path: Path) -> Floats:
    """Convert entries to an array (m, width) of finite, non-negative numbers; otherwise raise DataError."""
    try:
        rows = np.array(entries, dtype=np.float64).reshape(-1, width) if entries else np.empty((0, width))
    except (ValueError, TypeError, OverflowError) as error:
        raise _damaged_file_error(path, f"rows of {width} numbers were expected ({error})") from error
    if len(rows) != len(entries) or not np.isfinite(rows).all() or (rows < 0).any():
        raise _damaged_file_error(path, f"rows of {width} finite numbers of at least 0 were expected")
    return rows
