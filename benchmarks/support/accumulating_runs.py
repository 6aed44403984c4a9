"""Runs the accumulating workloads, each job once, and compares their models with one machine's."""

from __future__ import annotations

import json
import math
import os
import re
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from statistics import mean
from typing import Any

import torch

from benchmarks.support import accumulating_workloads, panel_workloads
from benchmarks.support.accumulating_script import Script
from benchmarks.support.ordinary_runs import Job, Result, Runs
from quorate.exchange.coded.in_one_process import CodedMean

_SUMMARY = "summary.json"  # in the folder of the run
_PERIOD = 4  # steps, after which the code's work repeats


def _read_idle_seconds() -> float:
    return float(Path("/proc/uptime").read_text().split()[1]) / os.cpu_count()


def _find_step_seconds(ends: Sequence[float]) -> float:
    """Return the mean time of a step in the second half of a run."""
    count = len(ends) // 2
    if count > _PERIOD:
        count -= count % _PERIOD
    return (ends[-1] - ends[-1 - count]) / max(1, count)


def load_kernels() -> None:
    """Load the compiled code of gradients once, as the modules are; eight processes would wait for the two cores."""
    gradients = [torch.ones(200, 200), torch.ones(200)]
    CodedMean(gradients, 1, 2).average([gradients])


def read_summary(result: Result) -> dict[str, Any]:
    """Return the JSON that Quorate has written at the end of a run."""
    (line,) = re.findall(r"^summary (.*)", result.log, re.MULTILINE)
    return json.loads(line)


class AccumulatingRuns(Runs):
    """The `steps` of a result are optimizer steps. A job's `settings` may have `stop`; it then has no metric.

    Args:
        at_once: The number of single processes that `score` runs at the same time.
    """

    def __init__(self, netlab: str, store: Path | None, at_once: int) -> None:
        super().__init__(netlab, store, None)
        self._at_once = at_once
        load_kernels()

    def find_workload(self, name: str) -> Any:
        return getattr(accumulating_workloads, name.title(), None) or getattr(panel_workloads, name.title())

    def forget(self, ways: Collection[str]) -> None:
        """Drop the stored results of some ways, so that their jobs run again."""
        self._results = {key: each for key, each in self._results.items() if Job(*json.loads(key)).way not in ways}

    def _work(self, job: Job, ready: Any) -> None:
        os.environ["QUORATE_SUMMARY"] = _SUMMARY if _is_first() else f"{os.getpid()}.json"
        settings = json.loads(job.settings)
        stop = settings.pop("stop", None)
        start = {}

        def begin() -> None:
            ready.wait()
            start.update(time=time.perf_counter(), idle=_read_idle_seconds())

        script = Script(self.find_workload(job.workload), job.share, job.rate, job.step, job.seed, stop, begin)
        script.train(job.way, settings)
        seconds = time.perf_counter() - start["time"]
        idle = (_read_idle_seconds() - start["idle"]) / seconds
        if not _is_first():
            return
        if Path(_SUMMARY).exists():  # the output is all that the store keeps of a run
            print("\nsummary", json.dumps(json.loads(Path(_SUMMARY).read_text())))
        metric = math.nan if stop else script.compute_metric()
        figures = [metric, len(script.ends), seconds, _find_step_seconds(script.ends), idle]
        print("\nresult", json.dumps(figures), flush=True)

    def score(self, jobs: Sequence[Job]) -> list[float]:
        """Return the metrics of some jobs whose times don't matter; that of a diverged run is infinite."""
        single = [each for each in dict.fromkeys(jobs) if each.workers == 1 and json.dumps(each) not in self._results]
        for first in range(0, len(single), self._at_once):
            self.run_together(single[first : first + self._at_once])
        metrics = [self.run(each).metric for each in jobs]
        return [math.inf if math.isnan(each) else each for each in metrics]


def _is_first() -> bool:
    return os.environ.get("WORKER", "0") == os.environ.get("RANK", "0") == "0"


class OneMachine:
    """One machine's models for a job, with several seeds and shares of its steps. Runs are made only if they matter."""

    def __init__(self, runs: AccumulatingRuns, job: Job) -> None:
        self._runs = runs
        self._job = job

    def list_jobs(self, seeds: int, share: float = 1.0) -> list[Job]:
        """Return the job of each seed."""
        return [self._job._replace(seed=seed, share=share * self._job.share) for seed in range(seeds)]

    def score(self, seeds: int, share: float = 1.0) -> list[float]:
        """Return the metric of each seed."""
        return self._runs.score(self.list_jobs(seeds, share))

    def find_limit(self, metrics: Sequence[float]) -> float:
        """Return the first limit of "as good" that the mean of some seeds' metrics meets, or else the highest."""
        for seeds in (min(3, len(metrics)), 3):
            worst = max(self.score(seeds))
            if mean(metrics) <= worst:
                return worst
        return max(worst, mean(self.score(3, 0.9)))

    def find_share(self, metrics: Sequence[float]) -> float:
        """Return the share of its steps, at most 1, with which one machine reaches the mean metric of the same seeds.

        It is 0 if a tenth of the steps gives a better model.
        """
        reached = mean(metrics)
        better = mean(self.score(len(metrics)))
        if reached <= better:
            return 1.0
        for tenths in range(9, 0, -1) if math.isfinite(reached) else ():
            worse = mean(self.score(len(metrics), tenths / 10))
            if reached <= worse:
                return (tenths + 1 - (reached - better) / (worse - better)) / 10
            better = worse
        return 0.0
