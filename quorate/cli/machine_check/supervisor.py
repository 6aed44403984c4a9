"""Starts the processes of each phase, kills those that are late, and gathers the results of all machines.

Under torchrun, each rank supervises one process, and the ranks talk only through torchrun's store. They therefore stay
in contact when a collective hangs. Without torchrun, one supervisor has all processes of this machine.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from torch.distributed.distributed_c10d import Store

from quorate.cli.machine_check.phases import STACK_SIGNAL, Job
from quorate.cli.machine_check.report import describe_stack
from quorate.core.devices import count_gpus
from quorate.core.errors import RunError
from quorate.core.log import print_event
from quorate.core.torchrun import under_torchrun
from quorate.engines.processes.process_group import torchrun_store

WORKER = [sys.executable, "-m", "quorate.cli.machine_check"]
PATIENCE = 10.0
"""The seconds for which a supervisor waits for the others, beyond the limit of a phase."""
_GRACE = 2.0  # seconds in which the other processes may report their own errors, once one has failed
_DUMPING = 0.5  # seconds in which a process writes its traceback
_POLL = 0.1
_SHOWN_LINES = 15  # of the output of a failed process


class LostContact(Exception):
    """The supervisors of some ranks don't answer."""


def _call_store[T](call: Callable[[], T], until: float) -> T:
    """Return the result of a function that uses the store, or raise `LostContact` shortly after a deadline.

    If a link drops all packets, the store's calls ignore its timeout and all signals. So they run in a thread.
    """
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    try:
        return outcome.result(max(0.0, until - time.monotonic()) + _GRACE)
    except TimeoutError:
        raise LostContact("the first machine does not answer") from None
    except (RunError, RuntimeError) as error:
        raise LostContact(str(error).partition("\n")[0]) from error


def _exchange(store: Store, keys: list[str], rank: int, own: str, until: float) -> list[bytes]:
    """Set this rank's key, and return the values of all keys."""
    store.set(keys[rank], own)
    while not store.check(keys):
        if time.monotonic() > until:
            missing = [other for other, key in enumerate(keys) if not store.check([key])]
            raise LostContact(f"no answer from the ranks {missing}")
        time.sleep(_POLL)
    return store.multi_get(keys)


class Supervisor:
    """Runs the phases for this command's ranks.

    Args:
        folder: A new private folder among the temporary files.
        deadline: The `time.monotonic()` at which the last phase must have ended.

    Attributes:
        seconds_left: The time until the earliest deadline of all supervisors, on which they agree after each phase.
    """

    def __init__(self, folder: Path, deadline: float) -> None:
        self._own_folder = folder
        self._folder = folder
        self._deadline = deadline
        self._prefix = folder.name
        self._store: Store | None = None
        self._environment = dict(os.environ)
        self.seconds_left = deadline - time.monotonic()
        if under_torchrun():
            self.processes = int(os.environ["WORLD_SIZE"])
            self.ranks = [int(os.environ["RANK"])]
        else:
            self.processes = max(2, count_gpus())
            self.ranks = list(range(self.processes))
            threads = max(1, len(os.sched_getaffinity(0)) // self.processes)
            self._environment.setdefault("OMP_NUM_THREADS", str(threads))
            self._environment |= {"GLOO_SOCKET_IFNAME": "lo", "LOCAL_WORLD_SIZE": str(self.processes)}

    def connect(self, timeout: float) -> None:
        """Meet the other supervisors, and choose the folder of the lowest rank that is on this machine."""
        if not under_torchrun():
            return
        _, self._store = _call_store(partial(torchrun_store, timeout), time.monotonic() + timeout)
        names = self.gather("start", [self._own_folder.name], time.monotonic() + PATIENCE)
        self._prefix = names[0]
        folders = [self._own_folder.with_name(name) for name in names]
        self._folder = next(each for each in folders if os.access(each, os.W_OK))

    def gather(self, key: str, own: list[Any], until: float) -> list[Any]:
        """Return a value for each rank, given those of this supervisor's ranks."""
        self.seconds_left = self._deadline - time.monotonic()
        if self._store is None:
            return own
        keys = [f"{key}/{rank}" for rank in range(self.processes)]
        text = json.dumps([own[0], self.seconds_left])
        texts = _call_store(partial(_exchange, self._store, keys, self.ranks[0], text, until), until)
        answers = [json.loads(each) for each in texts]
        self.seconds_left = min(seconds for _, seconds in answers)
        return [value for value, _ in answers]

    def run_phase(self, phase: str, limit: float, **settings: Any) -> list[dict[str, Any]]:
        """Run a phase for at most `limit` seconds, and return the result of each rank of all machines."""
        until = time.monotonic() + limit
        with ExitStack() as stack:
            workers = []
            for rank in self.ranks:
                saves = rank == self.ranks[0] and self._folder == self._own_folder
                prefix = f"{self._prefix}/{phase}"
                job = Job(phase, rank, self.processes, prefix, str(self._folder), saves, limit, **settings)
                workers.append(self._start(job))
                stack.callback(_kill, workers[-1])
            unfinished = self._wait(phase, workers, until)
            codes = [each.poll() for each in workers]
            if None in codes:
                for each in workers:
                    each.send_signal(STACK_SIGNAL)
                time.sleep(_DUMPING)
        pairs = zip(self.ranks, codes, strict=True)
        results = [self._read_result(phase, rank, code, unfinished) for rank, code in pairs]
        return self.gather(phase, results, until + PATIENCE)

    def _locate(self, phase: str, rank: int, suffix: str) -> Path:
        return self._own_folder / f"{phase}-{rank}.{suffix}"

    def _start(self, job: Job) -> subprocess.Popen[bytes]:
        environment = self._environment
        if not under_torchrun():
            environment = environment | {"LOCAL_RANK": str(job.rank)}
        command = [*WORKER, json.dumps(job._asdict()), str(self._locate(job.phase, job.rank, "json"))]
        with self._locate(job.phase, job.rank, "log").open("wb") as log:
            return subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _wait(self, phase: str, workers: Sequence[subprocess.Popen[bytes]], until: float) -> str:
        """Wait until the workers have ended or must be killed, and return the state of those that still run."""
        state = "timed out"
        while True:
            codes = [each.poll() for each in workers]
            if state != "stopped" and self._share_failure(phase, any(codes), until + PATIENCE):
                state = "stopped"
                until = min(until, time.monotonic() + _GRACE)
            if None not in codes or time.monotonic() > until:
                return state
            time.sleep(_POLL)

    def _share_failure(self, phase: str, has_failed: bool, until: float) -> bool:
        """Tell the other supervisors of a failure, and return whether a process of any machine has failed."""
        if self._store is None:
            return has_failed
        key = f"{phase}/failed"
        if has_failed:
            _call_store(partial(self._store.set, key, ""), until)
        return _call_store(partial(self._store.check, [key]), until)

    def _read_result(self, phase: str, rank: int, code: int | None, unfinished: str) -> dict[str, Any]:
        """Return the result of a process, and print its output if it has failed."""
        path = self._locate(phase, rank, "json")
        result: dict[str, Any] = json.loads(path.read_text()) if path.exists() else {}
        if code is None and result.get("state") != "failed":
            stack = self._locate(phase, rank, "stack")
            result["state"] = unfinished
            result["traceback"] = describe_stack(stack.read_text() if stack.exists() else "")
        elif code != 0 or not result:
            result |= {"state": "failed", "exit_status": code}
        if result["state"] in ("failed", "timed out"):
            lines = self._locate(phase, rank, "log").read_text(errors="replace").splitlines()
            for line in lines[-_SHOWN_LINES:]:
                print_event(f"  rank {rank}: {line}")
        return result


def _kill(worker: subprocess.Popen[bytes]) -> None:
    worker.kill()
    with suppress(subprocess.TimeoutExpired):  # a GPU's driver can hold a killed process
        worker.wait(_GRACE)
