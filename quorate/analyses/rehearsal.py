"""Runs a script on this machine, alone and then in several processes, and tells how it would do on real machines."""

from __future__ import annotations

import codecs
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from itertools import count, takewhile, zip_longest
from math import inf
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

from torch.distributed import TCPStore  # type: ignore[attr-defined]

from quorate.core import quantities, torchrun, units
from quorate.core.errors import QuorateError, RunError
from quorate.engines.processes import one_machine
from quorate.loops.rehearsal.link import Link
from quorate.loops.rehearsal.recording import LINK, REFUSAL, VARIABLE, Recording
from quorate.programs.common.status import format_seconds

_HOST = "127.0.0.1"
_POLL = 0.05  # seconds
_LAST_LINES = 12  # of a failed process's output
_START_AFRESH = "if the script resumes from the checkpoint of its first run, give it an option that starts it afresh"


class Outcome(NamedTuple):
    """A loop on some machines.

    Args:
        seconds: Its time within the `with`.
        step_seconds: The time of a usual step. A longer run takes that much more for each further one.
        loss: The mean training loss of the last tenth of its steps.
    """

    machines: int
    seconds: float
    steps: int
    step_seconds: float
    loss: float


class Rehearsal(NamedTuple):
    """A loop as it was in a single process, and as it is expected on the machines.

    Args:
        plan: That of the machines, as in the `summary` of `quorate.distributed`.
        is_alone: Whether each machine would make all steps alone.
    """

    plain: Outcome
    expected: Outcome
    plan: Mapping[str, Any] | None
    is_alone: bool = False

    @property
    def speed_up(self) -> float:
        """The ratio of the times, whatever the losses are."""
        return self.plain.seconds / self.expected.seconds

    def to_json(self) -> dict[str, Any]:
        """Return all figures."""
        outcomes = {"plain": self.plain._asdict(), "expected": self.expected._asdict()}
        return {**outcomes, "speed_up": self.speed_up, "plan": self.plan, "is_alone": self.is_alone}

    def describe(self) -> str:
        """Return a table of both outcomes, the plan, and the speed-up."""
        lines = [f"{'':24}{'time':>10}{'steps':>9}{'usual step':>12}{'training loss':>16}"]
        rows = {"1 machine, measured": self.plain, f"{self.expected.machines} machines, expected": self.expected}
        for name, each in rows.items():
            times = f"{format_seconds(each.seconds):>10}{each.steps:>9}{format_seconds(each.step_seconds):>12}"
            lines.append(f"{name:24}{times}{units.plain(each.loss):>16}")
        lines.append(f"plan: {json.dumps(self.plan)}")
        if self.is_alone:
            lines.append("on this link, dividing the steps gains nothing, so each machine would make all steps alone")
        verdict = f"expected speed-up: {self.speed_up:.2f}"
        if self.speed_up < 1:
            verdict += "; one machine is faster"
        elif self.expected.steps < self.plain.steps:
            verdict += " at most, since fewer steps may give a worse model; compare the losses"
        return "\n".join([*lines, verdict])


def read_link(machines: int, rate: str, round_trip: str) -> Link:
    """Return the link of the command's options; a rate may lack its "/s", as in `tc`."""
    per_second = f"{rate}/s" if rate.lower().endswith("bit") else rate
    link = Link(
        machines,
        _read_quantity("--link", quantities.bytes_per_second, per_second, "100Mbit/s"),
        _read_quantity("--round-trip", quantities.seconds, round_trip, "20ms"),
    )
    if not link.rate:
        raise QuorateError(f"--link must be more than 0, got {rate!r}", "--link 100Mbit/s")
    return link


def _read_quantity(option: str, parse: Callable[[str], float], text: str, example: str) -> float:
    try:
        value = parse(text)
    except ValueError as error:
        raise QuorateError(f"{option}: {error}", f"{option} {example}") from None
    if value == inf:
        raise QuorateError(f"{option} must be finite, got {text!r}", f"{option} {example}")
    return value


def rehearse(script: Path, arguments: Sequence[str], link: Link, log: Callable[[str], None]) -> list[Rehearsal]:
    """Run a script twice, and return the result of each of its loops. Its output goes to standard error.

    Raises:
        QuorateError: If the script fails, trains nothing, or has settings whose time a rehearsal can't tell.
    """
    if not script.is_file():
        raise QuorateError(f"there is no script `{script}`", "name the Python file that calls `quorate.distributed`")
    if torchrun.under_torchrun():
        raise QuorateError("a rehearsal starts its own processes", "type the command once, without torchrun")
    command = [sys.executable, str(script), *arguments]
    with tempfile.TemporaryDirectory(prefix="quorate-rehearsal-") as name:
        folder = Path(name)
        (folder / LINK).write_text(json.dumps(link))
        log(f"run 1 of 2: `{script}` in a single process")
        _run(command, folder, {"the single process": {}})
        recordings = list(takewhile(lambda each: each.plain_path.exists(), (Recording(folder, n) for n in count())))
        if not any(each.read_plain().steps for each in recordings):
            raise QuorateError(
                f"`{script}` has made no optimizer step within `quorate.distributed`",
                'put `with quorate.distributed(model, optimizer, "auto"):` around its loop, and let it start afresh',
            )
        log(f"run 2 of 2: `{script}` in {link.machines} processes, which share this machine and so take longer")
        _run_workers(command, folder, link.machines)
        return [_combine(each, link.machines) for each in recordings]


def _combine(recording: Recording, machines: int) -> Rehearsal:
    """Return the result of a loop, each of whose steps waits for the slowest worker."""
    plain = recording.read_plain()
    workers = recording.read_workers(machines)
    if not any(each.step_seconds for each in workers):
        raise QuorateError(
            f"the single process has made {plain.steps} steps, but the {machines} processes have made none",
            _START_AFRESH,
        )
    if workers[0].loaded_steps != plain.loaded_steps:
        raise QuorateError(
            f"the single process began after step {plain.loaded_steps}, but the {machines} processes began after step"
            f" {workers[0].loaded_steps}",
            _START_AFRESH,
        )
    steps = list(map(max, zip_longest(*(each.step_seconds for each in workers), fillvalue=0.0)))
    seconds = sum(steps) + max(each.other_seconds for each in workers) + plain.other_seconds
    expected = Outcome(machines, seconds, len(steps), median(steps), fmean(each.loss for each in workers))
    plan = json.loads(recording.summary_path.read_text())["plan"]
    measured = Outcome(1, plain.seconds, plain.steps, plain.step_seconds, plain.loss)
    return Rehearsal(measured, expected, plan, workers[0].is_alone)


def _run_workers(command: Sequence[str], folder: Path, size: int) -> None:
    """Run the processes with the variables that torchrun sets on machines with one process each."""
    listener = socket.create_server((_HOST, 0))  # by itself, the store would listen on all interfaces
    port = listener.getsockname()[1]
    store = TCPStore(_HOST, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
    common = {
        "MASTER_ADDR": _HOST,
        "MASTER_PORT": str(store.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "WORLD_SIZE": str(size),
        "GROUP_WORLD_SIZE": str(size),
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        one_machine.VARIABLE: "0",
        "OMP_NUM_THREADS": str(max(1, (os.cpu_count() or 1) // size)),
    }
    ranks = {f"rank {rank}": common | {"RANK": str(rank), "GROUP_RANK": str(rank)} for rank in range(size)}
    _run(command, folder, ranks)


def _run(command: Sequence[str], folder: Path, variables: Mapping[str, Mapping[str, str]]) -> None:
    """Run a process for each name, show the output of the first, and end all if one fails."""
    environment = os.environ | {VARIABLE: str(folder), "PYTHONUNBUFFERED": "1"}
    logs = {name: folder / f"{name}.log" for name in variables}
    with ExitStack() as stack:
        processes = {}
        for name, own in variables.items():
            output = stack.enter_context(logs[name].open("wb"))
            process = subprocess.Popen(command, env={**environment, **own}, stdout=output, stderr=output)
            stack.callback(process.wait)
            stack.callback(process.kill)
            processes[name] = process
        shown = stack.enter_context(next(iter(logs.values())).open("rb"))
        decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        while True:
            codes = {name: each.poll() for name, each in processes.items()}
            failed = {name: code for name, code in codes.items() if code}
            if failed and (folder / REFUSAL).exists():
                raise QuorateError(*json.loads((folder / REFUSAL).read_text()))
            if not (folder / REFUSAL).exists():  # whose traceback would add nothing
                print(decoder.decode(shown.read()), end="", file=sys.stderr, flush=True)
            if failed:
                name = min(failed, key=failed.__getitem__)  # a signal comes before the errors that it causes
                raise _describe_failure(name, failed[name], logs[name])
            if None not in codes.values():
                return
            time.sleep(_POLL)


def _describe_failure(name: str, code: int, log: Path) -> RunError:
    if code == -signal.SIGKILL:
        return RunError(f"{name} of the script was killed", "was it short of memory? Each process has a whole model")
    lines = log.read_text(errors="replace").splitlines()[-_LAST_LINES:]
    return RunError("\n".join([f"{name} of the script has failed with status {code}; its output ends with:", *lines]))
