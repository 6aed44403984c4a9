"""Runs and times the ordinary workloads, each job once."""

from __future__ import annotations

import gc
import json
import os
import re
import runpy
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from benchmarks.support import ordinary_script, ordinary_workloads
from benchmarks.support.forked_machines import FORK, Machines

_PRELOADED = ("torch._dynamo", "quorate.programs.auto", "quorate.loops.federation.worker.loop")


class Job(NamedTuple):
    """One training; `ordinary_script.train` and `Machines` describe most fields.

    Args:
        slower: How many times as long the steps of the last workers take.
    """

    workload: str
    way: str = "alone"
    workers: int = 1
    seed: int = 0
    share: float = 1.0
    rate: float = 1.0
    batch: int = 1
    step: float = 0.0
    link: tuple[int, str] | None = None
    settings: str = "{}"
    slower: tuple[float, ...] = ()
    thinner: tuple[float, ...] = ()
    nodes: tuple[int, ...] = ()
    shards: str = ""


class Result(NamedTuple):
    """What the first machine has seen.

    Args:
        seconds: From before the `with` until after it.
        step_seconds: The mean time of a step, without the start and the end.
        idle: The share of the cores that was idle.
    """

    metric: float
    steps: int
    seconds: float
    step_seconds: float
    idle: float
    log: str

    def count_seconds(self, steps: int) -> float:
        """Return the time of such a run with another number of steps."""
        return self.seconds + (steps - self.steps) * self.step_seconds


def _read_idle_seconds() -> float:
    return float(Path("/proc/uptime").read_text().split()[1]) / os.cpu_count()


def _read_sent_bytes() -> int:
    """Return what this machine has sent on its shaped link."""
    lines = [each.split() for each in Path("/proc/self/net/dev").read_text().splitlines()]
    return sum(int(each[9]) for each in lines if each[0] == "eth0:")


def watch(kind: Any, ready: Any, unsettled: float = 0.0) -> Any:
    """Return a workload that prints its `Result`. A script makes its schedule just before the `with`.

    Args:
        unsettled: The share of the first steps that `step_seconds` leaves out.
    """

    class Watched(kind):
        def make_schedule(self, *arguments: Any) -> Any:
            ready.wait()
            self.began = time.perf_counter()
            self.idle_before = _read_idle_seconds()
            self.times = []
            self.sent = []
            return super().make_schedule(*arguments)

        def loss(self, rows: Any) -> Tensor:
            began = time.perf_counter()
            loss = super().loss(rows)
            if loss.requires_grad:  # a repeated iteration calls no such hook
                loss.register_hook(lambda _: self.note_step(began))
            return loss

        def note_step(self, began: float) -> None:
            self.times.append(began)
            self.sent.append(_read_sent_bytes())

        def metric(self) -> Tensor:
            seconds = time.perf_counter() - self.began
            idle = (_read_idle_seconds() - self.idle_before) / seconds
            steps = len(self.times)
            first = int(unsettled * steps)
            step_seconds = (self.times[-1] - self.times[first]) / max(1, steps - 1 - first)
            print("bytes of a step", (self.sent[-1] - self.sent[0]) // max(1, steps - 1))
            metric = super().metric()
            print("result", json.dumps([float(metric), steps, seconds, step_seconds, idle]), flush=True)
            return metric

    return Watched


class Runs:
    """Results by job.

    Args:
        store: The file that keeps them, if any.
        script: A file whose `train` and workloads take the place of this package's, where it has them.
    """

    def __init__(self, netlab: str, store: Path | None, script: Path | None) -> None:
        self._netlab = netlab
        self._store = store
        self._script: dict[str, Any] = {}
        if script is not None:
            sys.path.insert(0, str(script.parent))  # as for `python script.py`
            self._script = runpy.run_path(str(script))
        self._results = {}
        if store is not None and store.exists():
            self._results = dict(map(json.loads, store.read_text().splitlines()))
        torch.set_num_threads(1)
        for name in _PRELOADED:
            import_module(name)
        gc.freeze()  # or each fork would copy all pages

    def find_workload(self, name: str) -> Any:
        """Return the class of a workload."""
        return self._script.get(name.title()) or getattr(ordinary_workloads, name.title().replace("-", ""))

    def _work(self, job: Job, ready: Any) -> None:
        os.environ["SETTINGS"] = job.settings
        train = ordinary_script.train
        if job.workload.title() in self._script and job.settings == "{}" and job.way != "ddp":
            train = self._script["train"]
        kind = watch(self.find_workload(job.workload), ready)
        factors = [1.0] * (job.workers - len(job.slower)) + list(job.slower)
        step = job.step * factors[int(os.environ.get("WORKER", os.environ.get("GROUP_RANK", "0")))]
        if job.shards:
            train = partial(train, shards=job.shards)
        train(kind, job.way, job.share, job.rate, job.batch, step, job.seed, job.way not in ordinary_script.PLAIN_WAYS)

    def run_together(self, jobs: Sequence[Job]) -> list[Result]:
        """Run those jobs at once whose results are unknown, and return all results."""
        with ExitStack() as stack:
            started = {}
            for job in jobs:
                if json.dumps(job) not in self._results:
                    machines = Machines(
                        self._netlab, job.workers, job.way == "federation", job.link, stack, job.thinner, job.nodes
                    )
                    ready = FORK.Barrier(sum(job.nodes) or job.workers)
                    machines.start(partial(self._work, job, ready))
                    started[json.dumps(job)] = (machines, ready)  # a freed barrier's memory would serve the next one
            for key, (machines, _) in started.items():
                log = machines.finish()
                self._results[key] = [*json.loads(re.findall(r"^result (.*)", log, re.MULTILINE)[0]), log]
                if self._store is not None:
                    with self._store.open("a") as file:
                        print(json.dumps([key, self._results[key]]), file=file)
        return [Result(*self._results[json.dumps(job)]) for job in jobs]

    def run(self, job: Job) -> Result:
        """Return a job's result."""
        return self.run_together([job])[0]
