"""Sends a run to a tracker by following its `metrics.jsonl` in a background thread.

Every engine writes that file, so none of them knows about trackers, and training never waits for one. The file is also
the buffer: what a tracker has missed is sent when it works again.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable, Container, Mapping, Sequence
from math import isfinite
from pathlib import Path
from typing import Any

from quorate.core.errors import QuorateWarning
from quorate.core.files import parse_toml, quote_path
from quorate.core.jsonl import parse_lines, read_lines, read_tail
from quorate.core.registry import short
from quorate.core.warning_kinds import Expense, WarningText, issue_warning
from quorate.runs.trackers import Status, TrackedRun, Tracker
from quorate.runs.trackers.parameters import flatten_settings, hide_in_urls
from quorate.runs.trackers.sent import Sent, read_record, record_path

POLL_SECONDS = 2.0
RETRY_SECONDS = 60.0
TIMEOUT_SECONDS = 30.0
"""How long the start and the end of a run wait for a tracker that does not answer."""
SETTLE_SECONDS = 20.0
"""How long the file's last line is held back: the end of a run replaces values in it."""
_STEPS_PER_CALL = 100
_OF_RANK_0 = ("train_loss", "bytes")
"""Metrics that real processes record for rank 0 alone, until `quorate.runs.recorder.merge` joins all ranks."""
_TIMES = ("wall_seconds", "clock_seconds", "tokens_per_second")


def warn(text: WarningText) -> None:
    """Warn about a tracker. Where warnings are errors, print the text: a tracker must not end a run."""
    try:
        issue_warning(text, stacklevel=2)
    except QuorateWarning:
        print(f"warning: {text}", file=sys.stderr)


def takes_open_run(run: TrackedRun, open_id: str, settings: Container[str]) -> bool:
    """Return whether to log a run into the tracker run that the user has opened, rather than into a new one.

    Args:
        run: The run to send.
        open_id: The ID of the open run.
        settings: The names of the open run's settings.
    """
    if run.group is not None or run.previous_id is not None:
        return run.group is None and run.previous_id == open_id
    if "program.name" not in settings:
        return True
    warn(
        Expense(f"the tracker's open run already holds another training run, so `{run.name}` is sent as a separate run")
    )
    return False


class Follower:
    """Sends one run to one tracker.

    Args:
        name: The tracker's name.
        make: A function that returns the tracker.
        folder: The run's folder, which may still be empty.
        group: The name of the run's sweep or comparison, if it has one.
    """

    def __init__(self, name: str, make: Callable[[], Tracker], folder: Path, group: str | None) -> None:
        """Prepare to send a run folder's `metrics.jsonl` to the tracker that `make` creates."""
        self._name, self._make, self._group = name, make, group
        self._given, self._folder = folder, folder.resolve()
        self._sent = Sent(tracker=name)
        self._record: Path | None = None
        self._metrics = self._folder / "metrics.jsonl"
        self._handled: dict[str, Any] | None = None  # the last line that need not be read again
        self._engine: str | None = None
        self._is_of_loops = False
        self._status: Status | None = None
        self._thread: threading.Thread | None = None
        self._has_tried, self._has_ended = threading.Event(), threading.Event()
        self._has_warned = self._is_complete = self._is_abandoned = False
        self._answered = time.monotonic()

    def start(self) -> None:
        """Start the thread, and wait for its first call, so that a wrong address is reported before the training."""
        try:
            tracker = self._make()
            if (destination := tracker.destination()) is not None:
                self._record = record_path(self._folder, self._name, destination)
                self._sent = read_record(self._record) or self._sent
        except Exception as error:
            self._warn(f"has failed ({hide_in_urls(short(error))})")
            return
        self._thread = threading.Thread(target=self._follow, args=(tracker,), name="tracker", daemon=True)
        self._thread.start()
        if not self._has_tried.wait(TIMEOUT_SECONDS):
            self._warn(f"has not answered for {TIMEOUT_SECONDS:g} seconds")

    def end(self, status: Status) -> None:
        """Tell the thread to send the remaining metrics and to end the tracker's run with this status."""
        self._status, self._answered = status, time.monotonic()
        self._has_ended.set()

    def wait(self) -> bool:
        """Wait for the thread as long as the tracker answers, and return whether it has received everything."""
        while self._thread is not None and self._thread.is_alive():
            self._thread.join(0.05)
            if time.monotonic() > self._answered + TIMEOUT_SECONDS:
                self._is_abandoned = True
                self._warn(f"has not answered for {TIMEOUT_SECONDS:g} seconds")
                break
        return self._is_complete

    def _warn(self, problem: str) -> None:
        """Warn that the tracker has a problem, at most once per run."""
        if not self._has_warned:
            self._has_warned = True
            later = (
                "the same command"
                if self._group
                else f"`quorate resume {quote_path(self._given)} --track {self._name}`"
            )
            warn(
                Expense(
                    f"the tracker `{self._name}` {problem}. Training is not affected; later, {later}"
                    " sends what is missing"
                )
            )

    def _follow(self, tracker: Tracker) -> None:
        """Send new metrics periodically until the run ends, retrying after failures; the body of the thread."""
        while True:
            status, pause = self._status, POLL_SECONDS
            try:
                self._update(tracker, status)
                self._is_complete = status is not None
            except (Exception, SystemExit) as error:
                self._warn(f"has failed ({hide_in_urls(short(error))})")
                pause = RETRY_SECONDS
            self._has_tried.set()
            if status is not None:
                return
            self._has_ended.wait(pause)

    def _update(self, tracker: Tracker, status: Status | None) -> None:
        """Send what is new; with a status, send all that is left and end the tracker's run."""
        if self._engine is None and not self._open(tracker):
            return
        if status is None:
            self._send_new_lines(tracker)
            return
        try:
            if self._is_of_loops:
                self._send_appended_lines(tracker)
            else:
                self._send(tracker, read_lines(self._metrics, warn=False), is_final=status == "finished")
        finally:
            if not self._is_abandoned:
                tracker.finish(status)
        self._sent.status = status
        self._sent.save(self._record)

    def _open(self, tracker: Tracker) -> bool:
        """Start the tracker's run, and return whether this process has anything to send."""
        if not (self._folder / "run.json").exists():  # other machines still keep the run
            return False
        facts = json.loads((self._folder / "run.json").read_bytes())
        is_client = "rank" in facts and facts["engine"] != "processes"
        if is_client or facts.get("rank") or facts["status"] == self._sent.status == "finished":
            return False
        if facts["recipe"] is not None:
            settings = parse_toml((self._folder / "recipe.toml").read_text(encoding="utf-8"))
            settings |= {key: facts[key] for key in ("recipe", "workers")}
        elif (settings := facts.get("settings")) is None:  # the first worker brings them
            return False
        parameters = flatten_settings(settings | {"engine": facts["engine"]})
        found = tracker.start(TrackedRun(self._folder.name, self._folder, parameters, self._group, self._sent.id))
        self._engine, self._answered = facts["engine"], time.monotonic()
        found = None if found is None else str(found)
        self._is_of_loops = facts["recipe"] is None
        if found != self._sent.id:
            self._sent = Sent(tracker=self._name, id=found)
        self._sent.status = None
        self._sent.save(self._record)
        return True

    def _send_new_lines(self, tracker: Tracker) -> None:
        """Send the lines that were added to `metrics.jsonl`, holding back a last line that may still change."""
        if self._is_of_loops:
            self._send_appended_lines(tracker)
            return
        lines = [] if self._handled is None else read_tail(self._metrics, self._handled["step"])
        if self._handled is not None and self._handled in lines:
            lines = lines[lines.index(self._handled) + 1 :]
        else:  # the file is new, or was written anew, as when the ranks' files are merged
            lines = read_lines(self._metrics, warn=False)
        if not lines:
            return
        is_settled = time.time() - self._metrics.stat().st_mtime > SETTLE_SECONDS
        self._send(tracker, lines if is_settled else lines[:-1])
        if len(lines) > 1:  # the last line is read again, as it may grow
            self._handled = lines[-2]

    def _send_appended_lines(self, tracker: Tracker) -> None:
        """Send each new line of a server of own loops, which never changes one, but may repeat a step or go back."""
        if not self._metrics.exists():
            return
        offset = self._sent.offset
        known = 0 if offset else max((step for step, _ in self._sent.last.values()), default=0)  # sent by version 0.6
        metrics: dict[int, dict[str, float]] = {}
        with self._metrics.open("rb") as file:
            file.seek(offset)
            for text in file:
                if not text.endswith(b"\n"):
                    break
                for line in parse_lines(text.decode(errors="replace")):
                    step = int(line["step"])
                    if len(metrics) == _STEPS_PER_CALL or step <= max(metrics, default=-1):
                        self._send_up_to(tracker, metrics, offset)
                        metrics = {}
                    if step > known or "written_at" in line:
                        metrics[step] = self._values(line, is_final=False)
                offset += len(text)
        if metrics:
            self._send_up_to(tracker, metrics, offset)

    def _send_up_to(self, tracker: Tracker, metrics: Mapping[int, Mapping[str, float]], offset: int) -> None:
        """Send the metrics of the lines that end at an offset of the file."""
        if self._is_abandoned:
            raise TimeoutError
        tracker.log(metrics)
        self._answered = time.monotonic()
        self._sent.offset = offset
        self._sent.save(self._record)

    def _send(self, tracker: Tracker, lines: Sequence[Mapping[str, Any]], *, is_final: bool = False) -> None:
        """Send the values of lines that the tracker lacks.

        Args:
            is_final: Whether these are all lines of a finished run. A value that its result has replaced is sent again.
        """
        for first in range(0, len(lines), _STEPS_PER_CALL):
            last, metrics = dict(self._sent.last), dict[int, dict[str, float]]()
            for line in lines[first : first + _STEPS_PER_CALL]:
                step, is_result = int(line["step"]), is_final and line is lines[-1]
                for name, value in self._values(line, is_final).items():
                    sent_step, sent_value = last.get(name, (-1, 0.0))
                    is_replaced = is_result and step == sent_step and value != sent_value and name not in _TIMES
                    if step > sent_step or is_replaced:
                        metrics.setdefault(step, {})[name], last[name] = value, (step, value)
            if metrics and not self._is_abandoned:
                tracker.log(metrics)
                self._sent.last, self._answered = last, time.monotonic()
                self._sent.save(self._record)
            elif metrics:
                raise TimeoutError

    def _values(self, line: Mapping[str, Any], is_final: bool) -> dict[str, float]:
        """Return the finite values of a metrics line; those that so far cover only rank 0 get the prefix `rank_0/`."""
        is_partial = self._engine == "processes" and "ranks" not in line and not is_final
        return {
            f"rank_0/{name}" if is_partial and name in _OF_RANK_0 else name: float(value)
            for name, value in line.items()
            if name != "step" and isinstance(value, int | float) and isfinite(value)
        }
