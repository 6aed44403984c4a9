"""How much sooner ordinary scripts end with `split_work`, and whether their models are as good as one machine's.

The scripts call `"auto"` with no further setting. A round trip takes 20 ms, except at 1 Gbit/s, and a server's link
is ten times as fast as a worker's. Modules are imported before the time begins. The rule was fitted on these
workloads, among others; see `panel`. QUORATE_DATA names the folder of the data.

Reading: Eight real processes train each of the [five ordinary scripts](workloads.md#ordinary-scripts) with `"auto"` and
`split_work`. Their emulated links have a [budget](../benchmarks.md#budget) of 4 bits, and a round trip takes 20 ms. The
table shows the [speed-up](../benchmarks.md#speed-up) over one machine, and whether the model is [as
good](../benchmarks.md#as-good).

Only the first seed is timed. The other two train on loopback with the settings that `"auto"` chose for the first, and
their speed-ups follow from their numbers of steps. The range of a speed-up therefore leaves out the variation of
timings, which is larger.

Two cores cannot compute for eight machines, so each step is padded by sleeping, as if a GPU computed it. The workers
still delay each other when they need the cores at the same time. One machine's padded steps all take equally long, so
only a part of them is timed.

The rows with DDP are PyTorch's usual method on the same links. DDP has a `DistributedSampler`, and so makes an eighth
of the steps. Its learning rate is multiplied by 8 for SGD and by 2.8 for Adam, and not tuned further. A short run gives
its time per step, and a complete run without a slow link gives its model.
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Sequence
from pathlib import Path
from statistics import geometric_mean, mean
from typing import NamedTuple

from benchmarks.support import rented_lab
from benchmarks.support.figures import figure, run
from benchmarks.support.ordinary_runs import Job, Result, Runs
from benchmarks.support.ordinary_workloads import FILES
from benchmarks.support.speed_ups import record_speed_up

ORDINARY = ("ratings", "images", "vae", "pretraining", "finetuning")
LONG = ("characters", "digits")
# Of a step, for each worker, so that two cores are half idle.
SECONDS = dict(zip(ORDINARY + LONG, (0.025, 0.045, 0.03, 0.05, 0.04, 0.0125, 0.0125), strict=True))


class Case(NamedTuple):
    """Some rows of a table, one for each workload.

    Args:
        link: See `Machines`; None for a budget of 4 bits.
        timed: The share of a run that is timed; with 0, only steps are counted.
    """

    label: str
    goal: float | None = None
    workloads: tuple[str, ...] = ORDINARY
    way: str = "auto"
    workers: int = 8
    link: tuple[int, str] | None = None
    timed: float = 1.0
    rate: float = 1.0
    batch: int = 1
    table: str = "machines and workload"


_COUNTED = {"timed": 0.0, "table": "eight machines with other settings"}
CASES = {
    "eight": Case("eight in a process group", 3.0),
    "federation": Case("eight with `federation=`", 2.6, way="federation"),
    "two": Case("two in a process group", 1.5, workers=2),
    "fast": Case("eight at 1 Gbit/s", 3.0, link=(1_000_000, "100us")),
    "ddp": Case("eight with DDP", way="ddp", timed=0.03),
    "long": Case("eight in a process group", 5.5, LONG, table="runs of over 10,000 steps"),
    "large": Case(
        "two at 100 Mbit/s, unpadded",
        1.4,
        ("transformer", "lstm"),
        workers=2,
        link=(100_000, "10ms"),
        table="models of 5 million parameters",
    ),
    "half-rate": Case("half the rate", rate=0.5, **_COUNTED),
    "tenth-rate": Case("a tenth of the rate", rate=0.1, **_COUNTED),
    "twice-rate": Case("twice the rate", rate=2.0, **_COUNTED),
    "batch": Case("eight times the batch", batch=8, **_COUNTED),
}


def make_timed_job(case: Case, workload: str) -> Job:
    """Return one machine's job with padded steps."""
    share = 1.0 if case.way == "ddp" else case.timed
    if workload in SECONDS:  # all of one machine's padded steps take equally long
        share = min(share, 0.01 if workload in LONG else 0.1)
    return Job(workload, share=share, step=round(SECONDS.get(workload, 0.0) * case.workers, 3))


def make_job_of_many(case: Case, workload: str, parameters: int) -> Job:
    """Return the timed job of all machines, for a model with a number of parameters."""
    job = make_timed_job(case, workload)
    link = case.link or (round(4 * parameters / job.step / 1000), "10ms")
    return job._replace(link=link, share=case.timed, way=case.way, workers=case.workers)


def read_rounds(log: str, job: Job) -> str:
    """Return the settings that `auto` has chosen last, or else chooses at 4 bits; they don't depend on time."""
    if job.way == "ddp":
        return "{}"
    found = re.findall(r"streaming_sgd, (\d+) fragments?(?:, a round every (\d+) steps)?(.*)", log)
    fragments, interval, rest = found[-1] if log else ("2", "", "")
    settings = {
        "program": "streaming_sgd",
        "fragments": int(fragments),
        "interval": int(interval or 1),
        "overlap": int(interval or 1),
        "adaptive_rate": True,
        "codec": "sparse_sign" if "sparse_sign" in rest else "int2",
    }
    if job.way != "federation":
        settings["scatter"] = job.workers > 2
    return json.dumps(settings)


def find_target(runs: Runs, jobs: Sequence[Job], reached: float) -> float:
    """Return the worst metric that is as good as one machine's; further runs are made only if they matter."""
    if len(jobs) == 1 and reached > runs.run(jobs[0]).metric:
        jobs = [jobs[0]._replace(seed=seed) for seed in range(3)]
    worst = max(each.metric for each in runs.run_together(jobs))
    if reached <= worst:
        return worst
    shorter = runs.run_together([each._replace(share=0.9 * each.share) for each in jobs])
    return max(worst, mean(each.metric for each in shorter))


def measure(runs: Runs, case: Case, workload: str, seeds: int, share: float) -> float | None:
    """Record a row, and return its speed-up; None if the model is worse."""
    work = runs.find_workload(workload)()
    many = {"way": case.way, "workers": case.workers}
    jobs = [Job(workload, seed=seed, share=share, rate=case.rate, batch=case.batch) for seed in range(seeds)]
    results: list[Result] = []
    log = ""
    if case.timed:
        one = runs.run(make_timed_job(case, workload))
        timed = runs.run(make_job_of_many(case, workload, sum(each.numel() for each in work.model.parameters())))
        log = timed.log
        if case.timed == share:
            results.append(timed)
    for job in jobs[len(results) :]:
        job = job._replace(**many)
        results.append(runs.run(job._replace(settings=read_rounds(log, job))))
    metrics = [each.metric for each in results]
    metric = mean(metrics)
    target = find_target(runs, jobs, metric)
    steps = runs.run(jobs[0]).steps
    gains = [steps / each.steps for each in results]
    more = {"steps": [each.steps for each in results]}
    column = "times fewer steps"
    if case.timed:
        column = "speed-up"
        gains = [one.count_seconds(steps) / timed.count_seconds(each.steps) for each in results]
        printed = [float(each) for each in re.findall(r"a speed-up of (\d+\.\d+)", log)]
        more |= {"seconds": [one.seconds, timed.seconds], "printed": printed, "idle": timed.idle}
    row = f"{case.label}: {workload}"
    record_speed_up(row, gains, metrics, target, table=case.table, row=row, column=column, **more)
    return mean(gains) if metric <= target else None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a tenth of one workload, and one seed")
    parser.add_argument("--case", nargs="+", choices=CASES, default=["eight"])
    parser.add_argument("--workload", nargs="+", help="default: all of a case")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--store", type=Path, help="file that keeps finished runs, so that a series can continue")
    parser.add_argument("--script", type=Path, help="another version of the training script and its workloads")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    options = parser.parse_args()
    runs = Runs(rented_lab.require_lab(options.netlab, *FILES), options.store, options.script)
    for case in map(CASES.get, options.case):
        if options.quick:
            measure(runs, case._replace(timed=min(0.1, case.timed)), case.workloads[0], 1, 0.1)
            continue
        workloads = options.workload or case.workloads
        if case.timed:  # side by side, since the many share the processor, too
            runs.run_together([make_timed_job(case, each) for each in workloads])
        gains = [measure(runs, case, each, options.seeds, 1.0) for each in workloads]
        if case.goal and all(gains) and not options.workload:
            gain = geometric_mean(gains)
            row = f"{case.label}: geometric mean"
            figure(row, gain, case.goal, table=case.table, row=row, column="speed-up", text=f"{gain:.2f}")


if __name__ == "__main__":
    run(main)
