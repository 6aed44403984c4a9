"""Runs the jobs of `simulated_scripts` on two cores, each once, and judges their models."""

from __future__ import annotations

import json
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from statistics import mean
from typing import NamedTuple
from unittest.mock import patch

import torch

from benchmarks.support import ordinary_workloads, panel_workloads, simulated_scripts
from benchmarks.support.forked_machines import FORK
from benchmarks.support.ordinary_workloads import Workload
from benchmarks.support.simulated_scripts import Outcome
from quorate.programs.local_steps.roster import Machine
from quorate.programs.scaling import constants

STEP_SECONDS = 0.2
"""Of a machine whose relative time is 1."""
FAST = Machine(1.0)


def find_workload(name: str) -> type[Workload]:
    """Return a workload's class by its name in lower case, with hyphens between words."""
    title = name.title().replace("-", "")
    return getattr(panel_workloads, title, None) or getattr(ordinary_workloads, title)


def _scale_rate(kind: type[Workload], factor: float) -> type[Workload]:
    class Scaled(kind):
        def __init__(self) -> None:
            super().__init__()
            self.optimizer.defaults["lr"] *= factor
            for group in self.optimizer.param_groups:
                group["lr"] *= factor

    return Scaled


class Simulated(NamedTuple):
    """One run.

    Args:
        machines: Their relative times, the fastest first; none for one machine's plain loop.
        bits: The budget of a link whose slowdown is 1.
        changed: The constants of the rule that have other values.
        rate: The factor of the learning rate.
    """

    workload: str
    seed: int = 0
    share: float = 1.0
    machines: tuple[Machine, ...] = ()
    bits: float = 4.0
    changed: tuple[tuple[str, float], ...] = ()
    rate: float = 1.0

    def run(self) -> Outcome:
        """Make the run."""
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        kind = _scale_rate(find_workload(self.workload), self.rate)
        if not self.machines:
            return simulated_scripts.train_alone(kind, self.seed, self.share)
        machines = [each._replace(step_seconds=STEP_SECONDS * each.step_seconds) for each in self.machines]
        with self.change_constants():
            return simulated_scripts.simulate(kind, machines, self.bits, self.seed, self.share)

    def change_constants(self) -> AbstractContextManager[object]:
        """Return a context in which the rule has this run's constants."""
        return patch.object(constants, "FITTED", replace(constants.FITTED, **dict(self.changed)))

    def on_one_machine(self, seed: int, share: float = 1.0) -> Simulated:
        """Return the same workload in a plain loop, with a share of these steps."""
        return Simulated(self.workload, seed, share * self.share, rate=self.rate)


class Verdict(NamedTuple):
    """Some seeds of a job, compared with one machine's.

    Args:
        metrics: The metric of each seed, and `speed_ups` the speed-up of each.
        limit: The worst metric that is as good as one machine's.
        alone: One machine's mean metric, and `spread` the range of its seeds.
    """

    metrics: list[float]
    limit: float
    alone: float
    spread: float
    fewer_steps: float
    speed_ups: list[float]

    @property
    def metric(self) -> float:
        """The mean metric."""
        return mean(self.metrics)

    @property
    def speed_up(self) -> float:
        """The mean speed-up."""
        return mean(self.speed_ups)

    @property
    def is_as_good(self) -> bool:
        """Whether the speed-up counts."""
        return self.metric <= self.limit


class SimulatedRuns:
    """Outcomes by job.

    Args:
        store: The file that keeps them, if any.
    """

    def __init__(self, store: Path | None, cores: int = 2) -> None:
        self._store = store
        self._cores = cores
        self._known = {}
        if store is not None and store.exists():
            self._known = dict(map(json.loads, store.read_text().splitlines()))

    def run(self, jobs: Sequence[Simulated]) -> list[Outcome]:
        """Make those runs whose outcomes are unknown, and return all outcomes."""
        missing = [each for each in dict.fromkeys(jobs) if json.dumps(each) not in self._known]
        with ProcessPoolExecutor(self._cores, FORK) as pool:
            started = {pool.submit(each.run): json.dumps(each) for each in missing}
            for future in as_completed(started):
                self._known[started[future]] = future.result()
                if self._store is not None:
                    with self._store.open("a") as file:
                        print(json.dumps([started[future], future.result()]), file=file)
        return [Outcome(*self._known[json.dumps(each)]) for each in jobs]

    def measure_alone(self, job: Simulated, share: float = 1.0) -> list[float]:
        """Return one machine's metrics for three seeds."""
        return [each.metric for each in self.run([job.on_one_machine(seed, share) for seed in range(3)])]

    def judge(self, jobs: Sequence[Simulated]) -> Verdict:
        """Run the seeds of a job, and compare them with one machine's."""
        return self.compare(jobs[0], self.run(jobs))

    def compare(self, job: Simulated, outcomes: Sequence[Outcome]) -> Verdict:
        """Compare outcomes with one machine's; its shorter runs are made only if they matter."""
        metrics = [each.metric for each in outcomes]
        alone = self.measure_alone(job)
        limit = max(alone)
        if mean(metrics) > limit:
            limit = max(limit, mean(self.measure_alone(job, 0.9)))
        steps = simulated_scripts.count_steps(find_workload(job.workload), job.share)
        fewer_steps = mean(steps / each.steps for each in outcomes)
        seconds = steps * STEP_SECONDS * job.machines[0].step_seconds
        speed_ups = [seconds / each.seconds for each in outcomes]
        return Verdict(metrics, limit, mean(alone), max(alone) - min(alone), fewer_steps, speed_ups)
