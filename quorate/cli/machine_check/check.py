"""Runs the phases in their order, gives each its part of the time, and writes the report."""

from __future__ import annotations

import sys
import tempfile
import time
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any

from quorate.analyses.measurement import require_writable
from quorate.cli.elapsed_time import elapsed_seconds
from quorate.cli.machine_check.meters import count_ring_bytes
from quorate.cli.machine_check.model import SIZES
from quorate.cli.machine_check.report import Phase, Report, is_report
from quorate.cli.machine_check.sizing import choose_size
from quorate.cli.machine_check.summary import describe_model, describe_phase, summarize
from quorate.cli.machine_check.supervisor import PATIENCE, LostContact, Supervisor
from quorate.core.errors import RecipeError, RunError
from quorate.core.files import require_replaceable, to_json, write_json
from quorate.core.log import print_event
from quorate.core.torchrun import ON_CLUSTER, _describe_unconnected_launch, find_local_rank

_LIMITS = {"devices": 0.2, "link": 0.25, "alone": 0.25, "ddp": 0.3, "quorate": 0.7, "resume": 1.0}
"""The part of the remaining time after which each phase is killed. A phase leaves what it does not need to the rest."""
_MEASURING = {"link": 0.02, "alone": 0.2, "ddp": 0.3, "quorate": 0.45}
"""The part of its limit that a phase measures for. The rest is for imports, connections, compiling and saving."""
_FEWEST_DDP_STEPS = 6  # with the warm-up
_RESERVE = PATIENCE + 10  # seconds for the last results, and for the start and the end of Python
_FEWEST_SECONDS = 60


class _Check:
    """The decisions between the phases. All supervisors make the same ones, from the results that they share."""

    def __init__(self, supervisor: Supervisor, report: Report, is_shown: bool) -> None:
        self._supervisor = supervisor
        self._report = report
        self._is_shown = is_shown
        self._settings: dict[str, Any] = {}

    def _show(self, text: str) -> None:
        if self._is_shown:
            print_event(text)

    def _note(self, name: str, phase: Phase) -> Phase:
        self._report.phases[name] = phase
        self._show(describe_phase(name, phase))
        for text in dict.fromkeys(text for each in phase.ranks for text in each.get("warning_texts", ())):
            self._show(f"  warning: {text}")
        return phase

    def _find_limit(self, name: str) -> float:
        return _LIMITS[name] * max(0.0, self._supervisor.seconds_left)

    def _run(self, name: str, **settings: Any) -> Phase:
        limit = self._find_limit(name)
        began = time.monotonic()
        self._report.phases[name] = Phase("lost contact")  # unless results arrive
        seconds = _MEASURING.get(name, 0.0) * limit
        ranks = self._supervisor.run_phase(name, limit, seconds=seconds, **self._settings, **settings)
        return self._note(name, Phase.from_ranks(ranks, time.monotonic() - began))

    def run_all(self, largest: str) -> None:
        """Run each phase for which the earlier ones have given what it needs."""
        report = self._report
        devices = self._run("devices")
        if devices.state != "ok":
            return
        gpus = {each["gpu_id"] for each in devices.ranks if "gpu_id" in each}
        report.uses_nccl = len(gpus) == report.processes
        self._settings["uses_nccl"] = report.uses_nccl
        link = self._run("link") if report.processes > 1 else self._note("link", Phase("not needed"))
        rate = link.find_largest("bytes_per_second") or inf
        report.size, report.larger_size_needs = choose_size(devices.ranks, rate, report.allowed_seconds, largest)
        self._settings["size"] = report.size
        self._show(describe_model(report))
        alone = self._run("alone")
        if alone.has_failed or link.has_failed:
            return
        self._time_ddp(alone.find_largest("step_seconds") or 0.0, rate)
        trained = self._run("quorate")
        if trained.state == "ok":
            self._run("resume", saved_steps=trained.ranks[0]["work_steps"])

    def _time_ddp(self, computing: float, rate: float) -> None:
        """Run DDP, or estimate its step if a few of them would use up the time."""
        sent = count_ring_bytes(4 * SIZES[self._settings["size"]].parameters, self._report.processes)
        sending = sent / rate
        if _FEWEST_DDP_STEPS * sending <= _MEASURING["ddp"] * self._find_limit("ddp"):
            self._run("ddp")
            return
        # This favours DDP, which hides its communication behind the backward pass only.
        estimate = {"step_seconds": max(computing, sending), "sent_bytes_per_step": sent}
        self._note("ddp", Phase("estimated", ranks=[estimate]))


def _require_possible(largest: str, seconds: int) -> None:
    if sys.platform != "linux":
        raise RunError("this check starts real processes, which need Linux", "use a Linux container or virtual machine")
    if largest not in SIZES:
        raise RecipeError(f"--size takes {', '.join(SIZES)}; got `{largest}`", "--size small")
    if seconds < _FEWEST_SECONDS:
        raise RecipeError(f"--seconds must be at least {_FEWEST_SECONDS}, got {seconds}", "--seconds 300")
    problem = _describe_unconnected_launch()
    if problem is not None:
        raise RunError(problem, f"{ON_CLUSTER} -m quorate check --machines")


def check_machines(out: Path, largest: str, seconds: int, as_json: bool) -> bool:
    """Run the check, print its summary on each machine, and return whether it has passed.

    Args:
        out: The file to which rank 0 writes the report.
        largest: The name of the largest size of the model that may be chosen.
        seconds: The time within which the command ends.
    """
    _require_possible(largest, seconds)
    began = time.monotonic() - (elapsed_seconds() or 0.0)
    with tempfile.TemporaryDirectory(prefix="quorate-") as folder:
        supervisor = Supervisor(Path(folder), began + seconds - _RESERVE)
        rank = supervisor.ranks[0]
        is_shown = find_local_rank(rank) == 0
        if rank == 0:
            require_writable(out)
            if not is_report(out):
                require_replaceable(out)
        report = Report(supervisor.processes, seconds, dict.fromkeys(_LIMITS, Phase("skipped")))
        if is_shown:
            print_event(f"checking the machines, for at most {seconds} s")
        has_contact = True
        try:
            report.phases["devices"] = Phase("lost contact")  # unless all ranks start
            supervisor.connect(_LIMITS["devices"] * supervisor.seconds_left)
            _Check(supervisor, report, is_shown).run_all(largest)
        except LostContact as error:
            has_contact = False
            print_event(f"rank {rank} has lost contact with the others: {error}")
        report.seconds = time.monotonic() - began
        if is_shown:
            print(summarize(report), flush=True)
        if rank == 0:
            write_json(out, report.export())
            print(f"Report: {out}. It has no names, addresses or paths, so you can attach it to an issue.", flush=True)
        if rank == 0 and as_json:
            print(to_json(report.export()), flush=True)
        if has_contact:  # torchrun ends all ranks when the first one exits with an error
            with suppress(LostContact):
                supervisor.gather("end", [None], min(time.monotonic() + PATIENCE, began + seconds))
    return report.has_passed
