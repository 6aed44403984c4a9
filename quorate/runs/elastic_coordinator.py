"""The coordinator of an elastic run: it starts the initial workers on this machine, and tolerates the failure of some.

It writes `events.jsonl` in the run's folder: for each membership epoch one line with its members and the samples used
before, and one with the time for which training had stalled.

Keys:
    epoch: name of the membership epoch that begins.
    step: number of steps done.
    position: number of samples used.
    members: names of the workers.
    batches: each member's batch size; 0: the recipe's.
    left, joined, stayed: names of workers, compared with the previous epoch.
    stall: seconds without training until the first step of an epoch; on a separate line.
    name, in: the worker that did that step, and the epoch.
    left_out, links: workers excluded from the run, and the failing connections; on a separate line.
    clock: the epoch's start in virtual seconds; simulations only.
    time: seconds since 1970; real workers only.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from quorate.core import locks, stop_signals
from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.files import quote_path
from quorate.core.jsonl import append_line, read_lines
from quorate.engines.elastic.membership import Coordinator
from quorate.engines.processes.links import describe_excluded_workers
from quorate.runs import run_folder
from quorate.runs.recorder import Progress

_POLL_INTERVAL = 0.05  # seconds between two checks of the workers
_GRACE = 10.0  # seconds in which workers may end before they are killed


@dataclass(frozen=True)
class Options:
    """The options of an elastic run.

    Args:
        minimum: the quorum, without which training pauses; None for more than half of the workers.
        respawn: replace each worker that fails.
        host: the address that the coordinator listens on; workers of other machines can join if they can reach it.
        prefix: function from a worker's number to a prefix of its command, e.g. to start it in a network namespace.
        log: callback that receives a line of text for each worker that leaves or joins.
        progress: callback that receives the number of completed steps.
    """

    minimum: int | None = None
    respawn: bool = False
    host: str = "127.0.0.1"
    prefix: Callable[[int], Sequence[str]] = lambda number: ()
    log: Callable[[str], None] = lambda text: None
    progress: Progress | None = None


def resolve_quorum(size: int, minimum: int | None) -> int:
    """Return the quorum of a run that starts with `size` workers.

    Raises:
        RecipeError: if `minimum` is not a majority, so that a network partition could cause a split brain.
    """
    majority = size // 2 + 1
    if minimum is None:
        return majority
    if not majority <= minimum <= size:
        raise RecipeError(
            f"--minimum {minimum} of {size} workers: it must be more than half, or both sides of a network partition"
            " could continue the run",
            f"--minimum {majority}",
        )
    return minimum


def coordinate(where: Path, size: int, minimum: int, options: Options) -> dict[str, Any]:
    """Start the workers of an elastic run whose folder exists, and supervise them until the run ends.

    Returns:
        The run's result, with three more entries than other runs have: `epochs`, the number of membership epochs;
        `stalls`, the seconds for which training stalled at each change; `samples`, the number of samples used.

    Raises:
        QuorateError: the cause, if no worker is left.
    """
    with _wait_for_old_workers(where), tempfile.TemporaryDirectory(prefix="quorate-") as private:
        coordinator = Coordinator(options.host, minimum)
        run_folder.update(where, {"address": coordinator.address})
        texts = {name: (where / name).read_text() for name in ("run.json", "recipe.toml")}
        run = {"folder": str(where.resolve()), "first": True, **texts}
        coordinator.store.set("first", str(size))
        coordinator.store.set("run", json.dumps(run))
        options.log(f"other workers can join: quorate join {coordinator.address}")
        workers = _Workers(where, coordinator, Path(private), options)
        try:
            workers.supervise(size)
        finally:
            workers.stop()
            coordinator.close()
        facts = run_folder.read(where)
        if facts["status"] != "finished":
            raise workers.root_cause()
    epochs = [each for each in read_events(where) if "epoch" in each]
    stalls = [each["stall"] for each in read_events(where) if "stall" in each]
    result = run_folder.recorded_result(where) | {"epochs": len(epochs), "stalls": stalls}
    run_folder.update(where, {"result": result})
    return result


def read_events(where: Path) -> list[dict[str, Any]]:
    """Return the log of a run's membership epochs."""
    return read_lines(where / "events.jsonl")


@contextmanager
def _wait_for_old_workers(where: Path) -> Iterator[None]:
    """Wait until workers of an earlier attempt, which may have lost their coordinator, have ended.

    Raises:
        RunError: if they take too long.
    """
    until = time.monotonic() + _GRACE
    while True:
        try:
            with locks.lock_file(where / "members", wait=False):
                break
        except BlockingIOError as error:
            if time.monotonic() > until:
                raise RunError(f"workers of an earlier attempt still write to `{where}`") from error
            time.sleep(_POLL_INTERVAL)
    yield


@dataclass
class _Workers:
    """The worker processes on this machine, and the events that all workers report.

    Args:
        private: a folder to which workers report their errors.
        read: the number of events read from the store.
        epoch: the event of the last membership epoch.
        heartbeats: the last heartbeat values of the epoch's members, and the time at which they last changed.
    """

    where: Path
    coordinator: Coordinator
    private: Path
    options: Options
    processes: dict[int, subprocess.Popen[bytes]] = field(default_factory=dict)
    read: int = 0
    epoch: dict[str, Any] = field(default_factory=dict)
    heartbeats: tuple[list[bytes], float] = ([], 0.0)

    def start(self) -> None:
        """Start one more worker process on this machine."""
        number = len(self.processes)
        words = ["-m", "quorate", "member", self.coordinator.address, "--number", str(number)]
        environment = {"QUORATE_ERRORS": str(self.private), "TORCH_CPP_LOG_LEVEL": "FATAL"}
        command = [*self.options.prefix(number), sys.executable, *words]
        self.processes[number] = subprocess.Popen(command, env=os.environ | environment)

    def supervise(self, size: int) -> None:
        """Start the initial workers; return when no worker is left, on any machine."""
        for _ in range(size):
            self.start()
        store, alive = self.coordinator.store, dict(self.processes)
        started = False
        while alive or self._others_alive():
            time.sleep(_POLL_INTERVAL)
            self._read_events()
            for number, process in list(alive.items()):
                code = process.poll()
                if code is None:
                    continue
                del alive[number]
                if code < 0:
                    self.options.log(f"worker {number} was killed by {signal.Signals(-code).name}")
                elif code in stop_signals.EXIT_STATUSES:
                    self.options.log(f"worker {number} was stopped by {signal.Signals(code - 128).name}")
                if code and self.options.respawn and alive:
                    self.start()
                    newest = max(self.processes)
                    alive[newest] = self.processes[newest]
            if not started and store.check(["epoch"]):
                started = True
                store.set("run", json.dumps(json.loads(store.get("run")) | {"first": False}))
        self._read_events()

    def _read_events(self) -> None:
        """Append the workers' new events from the store to `events.jsonl`, and report the progress."""
        store = self.coordinator.store
        while store.check([f"event/{self.read + 1}"]):
            self.read += 1
            event = json.loads(store.get(f"event/{self.read}"))
            if self._process_event(event):
                append_line(self.where / "events.jsonl", json.dumps(event | {"time": time.time()}))
        if self.options.progress is not None and store.check(["step"]):
            self.options.progress(int(store.get("step")), {})

    def _others_alive(self) -> bool:
        """Return whether a worker on another machine still trains."""
        store, now = self.coordinator.store, time.monotonic()
        if store.check(["finished"]):
            return False
        keys = [key for key in (f"beat/{name}" for name in self.epoch.get("members", [])) if store.check([key])]
        heartbeats = store.multi_get(keys) if keys else []
        if heartbeats != self.heartbeats[0]:
            self.heartbeats = heartbeats, now
        return bool(keys) and now - self.heartbeats[1] < _GRACE

    def _process_event(self, event: dict[str, Any]) -> bool:
        """Track an event, report membership changes to the user, and return whether the event belongs in the log."""
        if "epoch" in event:
            before, now = self.epoch.get("members", event["members"]), event["members"]
            event["left"] = [name for name in before if name not in now]
            event["joined"] = [name for name in now if name not in before]
            event["stayed"] = [name for name in now if name in before]
            self.epoch = event
            return True
        if "left_out" in event:
            self.options.log(describe_excluded_workers(event["links"], event["left_out"]))
            return True
        if event["in"] != self.epoch.get("epoch") or event["name"] != next(iter(self.epoch["stayed"]), None):
            return False  # the stall of a worker that was disconnected itself is longer than that of the run
        changes = [f"{', '.join(self.epoch[change])} {change}" for change in ("left", "joined") if self.epoch[change]]
        self.options.log(
            f"step {event['step']}: {' and '.join(changes) or 'the same workers reconnected'};"
            f" {len(self.epoch['members'])} workers continue after {event['stall']:.2f} s"
        )
        return True

    def stop(self) -> None:
        """Kill workers that have not ended; after a signal, rank 0 may first write a checkpoint."""
        try:
            if sys.exc_info()[0] in (KeyboardInterrupt, SystemExit):
                signals = stop_signals.current()
                until = time.monotonic() + max(_GRACE, 0.0 if signals is None else signals.seconds)
                for process in self.processes.values():  # the signal may have been for this process only
                    process.terminate()
                while any(each.poll() is None for each in self.processes.values()) and time.monotonic() < until:
                    time.sleep(_POLL_INTERVAL)
        finally:
            for process in self.processes.values():
                if process.poll() is None:
                    process.kill()
                    process.wait()

    def root_cause(self) -> QuorateError:
        """Return the error that explains why an unfinished run has no workers left, preferring a worker's own error."""
        errors: list[tuple[bool, QuorateError]] = []
        for number in self.processes:
            path = self.private / f"error-{number}.json"
            if path.exists():
                reported = json.loads(path.read_text())
                errors.append((bool(reported["peer"]), RunError(reported["problem"], reported["hint"])))
        if errors:
            return min(errors, key=lambda each: each[0])[1]
        codes = {number: process.returncode for number, process in self.processes.items()}
        return RunError(f"no worker is left; exit codes: {codes}", f"quorate resume {quote_path(self.where)}")
