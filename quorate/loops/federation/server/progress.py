"""The numbers of a running server: the lines of its files and of its log, and its status at any moment."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any

from quorate.core.log import Problem
from quorate.engines.grpc.training_status import TrainingStatus
from quorate.loops.federation.server.connections import Traffic
from quorate.loops.federation.server.measures import Measures
from quorate.loops.federation.server.recorded import (
    append_event,
    append_metrics,
    describe_position,
    read_recorded,
    repeat_columns,
)
from quorate.loops.federation.server.speedometer import Speedometer
from quorate.loops.federation.server.storage import Saved
from quorate.programs.common.status import describe_work, format_seconds
from quorate.programs.rounds.messages import Report

_LINE_SECONDS = 2.0  # between two lines about the rounds of a stream
_LOG_SECONDS = 60.0  # between two lines of the log
_RETURN_SECONDS = 30.0  # for which workers may bring a newer model, before the stored one's step is recorded
_NAMED_WORKERS = 8  # in a line of the log


class Progress:
    """Writes a line of `metrics.jsonl` for each round, and when numbers change without one.

    The rounds of a stream share a line. One thread at a time may note events, while others ask for the status.

    Args:
        traffic: This server's counters.
    """

    def __init__(self, where: Path, log: Callable[[str], None], traffic: Traffic) -> None:
        self._where = where
        self._log = log
        self._traffic = traffic
        self._lock = threading.Lock()
        self._recorded = read_recorded(where)
        self._earlier_traffic = self._recorded.run.traffic
        self._earlier_of_workers = {name: each.traffic for name, each in self._recorded.workers.items()}
        self._measures = Measures()
        self._speedometer = Speedometer()
        self._position: dict[str, Any] = {}
        self._work = ""  # what the steps have done, if the scripts have `split_work`
        self._is_over = False
        self._training: Set[str] = frozenset()
        self._steps: Counter[str] = Counter()  # since the last line
        self._has_new_rounds = False
        self._round_time = self._recorded.run.time
        self._seconds = self._recorded.run.columns.get("clock_seconds", 0.0)
        self._clock_start: float | None = None  # at which the run's clock would have begun without any downtime
        self._written = -inf
        self._quiet_until = -inf
        self._logged = -inf
        self._late: set[str] = set()
        self._named_late: set[str] = set()

    @property
    def seconds(self) -> float:
        """The run's time. It stands still from a server's end to the next one's first model or round."""
        if self._clock_start is None or self._is_over:
            return self._seconds
        return time.monotonic() - self._clock_start

    def start_clock(self) -> None:
        """Let the run's time pass, unless it does already."""
        if self._clock_start is None:
            self._clock_start = time.monotonic() - self._seconds

    def begin(self, saved: Saved) -> None:
        """Note a model that no round of this server has made."""
        if self._has_new_rounds:
            self._write()
        with self._lock:
            self._move_to(saved)
            self._speedometer.begin(saved.record.step, time.monotonic())
        self._quiet_until = time.monotonic() + _RETURN_SECONDS

    def set_workers(self, training: Set[str], needed: int) -> None:
        """Note the workers that are connected and don't hang, and how many a round needs."""
        if not self._is_over:
            for name in self._training - training:
                self._measures.note_absence(name)
        with self._lock:
            self._training = training
            self._speedometer.set_workers(len(training) if len(training) >= needed else 0)

    def add_report(self, worker: str, report: Report, step: int, traffic: tuple[int, int]) -> None:
        """Note the report in a worker's update for a step, given this server's bytes from and to that worker."""
        if self._has_new_rounds and self._measures.would_replace(worker, report.values):
            self._write()
        up, down = self._earlier_of_workers.get(worker, (0, 0))
        columns = self._measures.add(worker, report, step, (up + traffic[0], down + traffic[1]))
        with self._lock:
            self._recorded.find_worker(worker).update(columns, step, time.time())
        if self._is_over and report.values:
            self._write()

    def add_means(self, values: Mapping[str, float], step: int) -> None:
        """Note logged values that are known only for the run."""
        if self._has_new_rounds and self._measures.would_replace(None, values):
            self._write()
        self._measures.add_means(values, step)
        if self._is_over and values:
            self._write()

    def add_round(self, saved: Saved, steps: Mapping[str, int], late: Sequence[str], streams: bool) -> None:
        """Note a round, with the steps of each worker in it, and those that were late."""
        now = time.monotonic()
        with self._lock:
            self._move_to(saved)
            self._speedometer.add_round(saved.record.step, now)
            self._steps.update(steps)
            self._round_time = time.time()
        self._has_new_rounds = True
        self._quiet_until = -inf
        self._late.update(late)
        if not streams or self._is_over or now >= self._written + _LINE_SECONDS:
            self._write()
        if self._is_over or now >= self._logged + _LOG_SECONDS or self._late - self._named_late:
            self._log_round()

    def write_if_due(self) -> None:
        """Record rounds that no further one has followed, and that the run has come to a halt."""
        now = time.monotonic()
        if not self._position or self._is_over or now < max(self._written + _LINE_SECONDS, self._quiet_until):
            return
        columns = self._recorded.run.columns
        has_changed = columns.get("steps_per_second") != 0 or columns.get("workers") != len(self._training)
        if self._has_new_rounds or (self._speedometer.measure(now) == 0 and has_changed):
            self._write()

    def close(self) -> None:
        """Record what the last line lacks."""
        if not self._position:
            return
        columns = self._recorded.run.columns
        has_moved = any(self._position.get(name, 0) != columns.get(name, 0) for name in ("step", "total_steps"))
        if self._has_new_rounds or has_moved or (self._measures.has_values and not self._is_over):
            self._write()

    def describe_run(self) -> TrainingStatus:
        """Return the run's numbers at this moment."""
        with self._lock:
            speed = 0.0 if self._is_over else self._speedometer.measure(time.monotonic())
            status = self._recorded.describe_run(self._speedometer.step)
            return replace(
                status,
                steps=self._position.get("total_steps"),
                steps_per_second=speed and float(f"{speed:.5g}"),
                waiting_share=status.waiting_share if speed else None,
                age=self._round_time and max(0.0, time.time() - self._round_time),
            )

    def describe_worker(self, name: str) -> TrainingStatus | None:
        """Return a worker's numbers at this moment; None if it has not taken part."""
        with self._lock:
            if name not in self._recorded.workers and name not in self._training and name not in self._steps:
                return None
            status = self._recorded.describe_worker(name)
            status = replace(status, step=status.step + self._steps[name])
            if self._is_over or name not in self._training or self._speedometer.measure(time.monotonic()) == 0:
                return replace(status, steps_per_second=0.0, waiting_share=None)
            return status

    def add_event(self, event: str, name: str, present: int) -> None:
        """Note that a worker has "joined", "left", or "recovered" from hanging."""
        step = self._speedometer.step
        append_event(self._where, {"step": step, event: name})
        self._log(f"step {step}: `{name}` has {event}; workers now: {present}")
        self._named_late.discard(name)

    def add_problem(self, kind: str, name: str, text: str) -> None:
        """Note a worker's problem, which `text` describes after its name."""
        step = self._speedometer.step
        append_event(self._where, {"step": step, kind: name, "text": f"`{name}` {text}"})
        self._log(Problem(f"step {step}: `{name}` {text}"))

    def _move_to(self, saved: Saved) -> None:
        self._position = describe_position(saved)
        clock = saved.record.scripts.clock
        work = describe_work(max(clock, saved.record.step), saved.setup.settings.steps)  # the clock arrives late
        self._work = f" ({work})" if clock else ""
        self._seconds = max(self.seconds, saved.seconds)
        self._is_over = saved.record.is_over

    def _write(self) -> None:
        self._written = time.monotonic()
        line: dict[str, Any] = self._position | {
            "clock_seconds": self._seconds if self._has_new_rounds else self.seconds,
            "worker_steps": dict(self._steps),
            "bytes_up": self._earlier_traffic[0] + self._traffic.up,
            "bytes_down": self._earlier_traffic[1] + self._traffic.down,
        }
        is_after_end = self._is_over and not self._has_new_rounds
        speed = self._speedometer.measure(self._written)
        if not is_after_end:
            line["workers"] = len(self._training)
            if speed is not None:
                line["steps_per_second"] = float(f"{speed:.5g}")
        may_be_last = self._is_over or speed == 0 or not self._has_new_rounds
        # The scripts end one after another, and each line has the mean of all that have.
        line |= self._measures.take_columns(line["step"], self.seconds, may_be_last, keeps_values=is_after_end)
        last = self._recorded.last_line
        if not self._has_new_rounds and last.get("step", 0) <= line["step"]:  # otherwise its values are of a lost model
            line = repeat_columns(line, last, with_workers=is_after_end)
        line = append_metrics(self._where, line)
        with self._lock:
            self._recorded.add(line, with_reports=False)
            self._steps.clear()
        self._has_new_rounds = False

    def _log_round(self) -> None:
        self._logged = time.monotonic()
        status = self.describe_run()
        _, speed, _ = status.format_columns()
        count = len(self._training)
        parts = [f"{count} worker{'s' * (count != 1)}"]
        if status.loss is not None:
            parts.append(f"loss {status.format_value(status.loss_name)}")
        if status.steps_per_second:
            parts.append(f"{speed} steps a second")
        if status.steps_per_second and status.steps is not None and status.steps > status.step:
            parts.append(f"about {format_seconds((status.steps - status.step) / status.steps_per_second)} left")
        late = [f"`{name}` has missed a round" for name in sorted(self._late)]
        parts += late if len(late) <= _NAMED_WORKERS else [f"{len(late)} workers have missed a round"]
        self._log(f"round {self._position['round']}, step {status.step}{self._work}: {', '.join(parts)}")
        self._named_late |= self._late
        self._late.clear()
