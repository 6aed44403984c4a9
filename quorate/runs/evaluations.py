"""Follows `metrics.jsonl` while a run writes it, and passes its evaluations to a function of the user."""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import nan
from pathlib import Path
from typing import Any

from quorate.core.jsonl import read_tail
from quorate.runs.recorder import Progress, join_line, metrics_path


class EvaluationFollower:
    """Calls a function once for each line of `metrics.jsonl` that has an evaluation, in the order of the steps.

    Args:
        folder: The folder of the run.
        callback: A function that receives the step and the line's other values; non-finite values are NaN.
        metrics: The names of the task's metrics.
        may_end: A function that returns whether the run may end at a step. The final evaluation would then replace that
            line, so the line is held back until the run has continued or ended.
        progress: A function that receives the completed steps and the last evaluation, on each call of `poll`.
    """

    def __init__(
        self,
        folder: Path,
        callback: Callable[[int, dict[str, float]], object] | None,
        metrics: Collection[str],
        may_end: Callable[[int], bool],
        progress: Progress,
    ) -> None:
        self._folder, self._callback, self._may_end, self._progress = folder, callback, may_end, progress
        self._names = {"test_loss", *metrics}
        self._step = -1  # of the last line that was handled
        self._measures: dict[str, float] = {}
        self._is_due = False

    def update(self, step: int, measures: dict[str, float]) -> None:
        """Report a simulated step's progress and deliver new evaluations; this is the run's progress callback."""
        self._progress(step, measures)
        is_new, self._measures = measures is not self._measures, measures
        if self._callback is not None and (is_new or self._is_due):
            self._is_due = self._may_end(step)
            self._deliver(step - self._is_due)

    def poll(self) -> None:
        """Handle the lines that other processes have written since the last call."""
        # These are read first: when the run ends, they are deleted after they were merged into `metrics.jsonl`.
        others = [read_tail(path, self._step) for path in sorted(self._folder.glob("metrics-*.jsonl"))]
        lines = read_tail(metrics_path(self._folder, 0), self._step)
        if not lines:
            return
        newest = lines[-1]["step"]
        complete = min([newest - self._may_end(newest), *(each[-1]["step"] if each else -1 for each in others)])
        self._deliver(complete, [join_line(line, others) if others else line for line in lines])
        evaluated = [line for line in lines if self._names & line.keys()]
        if evaluated:
            self._measures = {name: value for name, value in _values(evaluated[-1]).items() if name in self._names}
        self._progress(newest, self._measures)

    def finish(self) -> None:
        """Handle the remaining lines of a run that has ended."""
        lines = read_tail(metrics_path(self._folder, 0), self._step)
        if lines:
            last = {name: value for name, value in _values(lines[-1]).items() if name in self._names}
            self._progress(lines[-1]["step"], last or self._measures)
            self._deliver(lines[-1]["step"], lines)

    def _deliver(self, until: int, lines: list[dict[str, Any]] | None = None) -> None:
        """Call the callback for each evaluation not yet handled, up to and including step `until`."""
        for line in read_tail(metrics_path(self._folder, 0), self._step) if lines is None else lines:
            if self._step < line["step"] <= until:
                self._step = line["step"]
                if self._callback is not None and self._names & line.keys():
                    self._callback(line["step"], _values(line))


def _values(line: dict[str, Any]) -> dict[str, float]:
    """Return a metrics line without its step, with None replaced by NaN."""
    return {name: nan if value is None else value for name, value in line.items() if name != "step"}
