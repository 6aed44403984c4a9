"""How near the time that `quorate rehearse` expects is to that of a real run.

QUORATE_DATA names the folder of the data. `--share 1` runs the whole workloads, which takes hours.

Reading: Each of five [accumulating scripts](workloads.md#accumulating-scripts) is rehearsed for eight machines, and
then trained by eight real processes on emulated links with a [budget](../benchmarks.md#budget) of 32 bits and a round
trip of 20 ms. One machine's step is padded to 1.6 s. Both times reach from before the `with` until after it. The runs
have only about 40 steps, so the start, whose time is the hardest to forecast, is a large part of them.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from importlib import import_module
from pathlib import Path

import torch

from benchmarks.support import accumulating_workloads, ordinary_runs, rented_lab
from benchmarks.support.accumulating_runs import AccumulatingRuns, load_kernels, read_summary
from benchmarks.support.accumulating_script import Script, count_steps, list_trained
from benchmarks.support.figures import figure, run
from benchmarks.support.ordinary_runs import Job
from quorate.analyses.rehearsal import rehearse
from quorate.loops.rehearsal.link import Link

WORKLOADS = ("prose", "codes", "noise", "letters", "cautious")
_TRAIN = "train"  # the first argument of the script that is rehearsed
_MOST_ERROR = 15.0  # percent
_TABLE = "workload"


def train(job: Job) -> None:
    """Be the script of a rehearsal, with the threads and the modules of the real processes."""
    torch.set_num_threads(1)
    for name in ordinary_runs._PRELOADED:
        import_module(name)
    load_kernels()
    kind = getattr(accumulating_workloads, job.workload.title())
    Script(kind, job.share, job.rate, job.step, job.seed, None, lambda: None).train(job.way, {})


def compare(runs: AccumulatingRuns, workload: str, options: argparse.Namespace) -> None:
    """Record a workload's expected and real times."""
    kind = runs.find_workload(workload)
    epochs, per_epoch = count_steps(kind)
    share = options.share or options.steps / (epochs * per_epoch)
    kilobits = round(options.bits * sum(each.numel() for each in list_trained(kind())) / options.step / 1000)
    delay = f"{round(500 * options.round_trip)}us"
    job = Job(workload, "auto", options.machines, share=share, step=options.step, link=(kilobits, delay))
    link = Link(options.machines, 1000 * kilobits / 8, options.round_trip / 1000)
    (rehearsal,) = rehearse(Path(__file__), [_TRAIN, json.dumps(job)], link, print)
    real = runs.run(job)
    expected = rehearsal.expected.seconds
    place = {"table": _TABLE, "row": workload}
    figure(f"{workload}: expected time", expected, unit="s", column="expected", plan=rehearsal.plan, **place)
    figure(f"{workload}: real time", real.seconds, unit="s", column="real", plan=read_summary(real)["plan"], **place)
    error = 100 * abs(expected / real.seconds - 1)
    figure(f"{workload}: error", error, _MOST_ERROR, at_least=False, unit="%", column="error", **place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one workload, three machines, and 12 steps")
    parser.add_argument("--workload", nargs="+", default=WORKLOADS, help="those of `divided_steps`")
    parser.add_argument("--machines", type=int, default=8)
    parser.add_argument("--bits", type=float, default=32, help="the link's budget")
    parser.add_argument("--round-trip", type=float, default=20, help="in milliseconds")
    parser.add_argument("--step", type=float, default=1.6, help="seconds of one machine's step")
    parser.add_argument("--steps", type=int, default=40, help="the approximate number of steps of each run")
    parser.add_argument("--share", type=float, help="share of each workload's steps, in place of --steps")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    options = parser.parse_args()
    if options.quick:
        vars(options).update(workload=["letters"], machines=3, steps=12, step=0.8)
    runs = AccumulatingRuns(rented_lab.require_lab(options.netlab, *accumulating_workloads.FILES), None, 1)
    root = str(Path(__file__).parents[2])
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH")]))
    for workload in options.workload:
        compare(runs, workload, options)


if __name__ == "__main__":
    if sys.argv[1:2] == [_TRAIN]:
        train(Job(*json.loads(sys.argv[2])))
    else:
        run(main)
