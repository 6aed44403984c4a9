"""Whether the rule for rate and clock is as good as one machine with any optimizer, and which constants it needs.

QUORATE_DATA names the folder of the data. `benchmarks/support/panel_workloads.py` defines the workloads.

Reading: `split_work` raises the learning rate and skips steps by a [rule](../how-it-works.md) that should suit any
optimizer. To test that, eight simulated machines run `"auto"` on [30 small
workloads](workloads.md#the-panel-of-optimizers), at a [budget](../benchmarks.md#budget) of 4 bits.

The rule was fitted on the twelve "fitted" workloads, so their results flatter it. Two further groups,
"held-out" and "later", test it, with five exceptions. `student` has shaped a part of the rule, and its margin,
`caution`, is the least that we tried with which `autoencoder`, `cloze`, `counts` and `ranking` are as good.

In this section, the change of the metric is relative to one machine's mean over three seeds, and lower is better. The
limit is the largest such change that is still [as good](../benchmarks.md#as-good), so it also shows how much chance
alone can do. A change is a mean of three seeds, with their range. The first table also counts the clear failures: the
workloads that end worse than one machine does with only 80 % of its steps.

The rows with 0.1 times the rate have one seed on eight machines, and three on one.

The table of constants switches off one constant of the rule at a time, on the workload that needs it. It shows the
change of the metric and the saving of steps, first with the constant and then without. Only real processes with
`"synchronous_sgd"` use `averaged_power`, so its row was measured on those. All rows but that of `caution` were
measured without that margin, and so was the simulator's error.

The last table compares the simulator's forecast with real process groups, as in the previous section. The simulator is
given one machine's measured times for a step and for encoding. Its times are too short, because it knows neither the
start of the processes, nor that eight of them share two cores.
"""

from __future__ import annotations

import argparse
import json
from functools import partial
from math import inf
from pathlib import Path
from statistics import geometric_mean, mean

import torch

from benchmarks.slow_links.finish_sooner import CASES, ORDINARY, SECONDS, make_job_of_many, make_timed_job
from benchmarks.support import panel_workloads, rented_lab
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.ordinary_runs import Job, Runs
from benchmarks.support.simulated_runs import FAST, STEP_SECONDS, Simulated, SimulatedRuns, Verdict, find_workload
from benchmarks.support.simulated_scripts import Outcome, simulate
from benchmarks.support.speed_ups import format_with_range
from quorate.programs.local_steps.roster import Machine
from quorate.runs.machine_speed import encoding_factor

EIGHT = (FAST,) * 8
HALVES = {"fitted": panel_workloads.FITTED, "held-out": panel_workloads.HELD_OUT, "later": panel_workloads.LATER}
SWITCHES = {
    "caution": (1.0, "cloze"),
    "drift": (0.0, "inpainter"),
    "memory": (0.0, "spelling"),
    "lookahead": (0.0, "quantiles"),
    "newest_share": (1.0, "strips"),
    "momentum": (0.5, "classifier"),
    "least_beta": (1.0, "lion-classifier"),
    "fixed_length": (1.0, "spelling"),
    "explosion": (inf, "hot-classifier"),
    "averaged_power": (1.0, "vae"),
}
"""For each constant: the value that switches it off, and its case."""
OF_AVERAGED_GRADIENTS = "averaged_power"
"""The constant that only real processes use."""


def _describe_change(metrics: list[float], verdict: Verdict) -> str:
    """Return the change of some seeds' metrics from one machine's mean."""
    if inf in metrics:
        return "diverges"
    return format_with_range([100 * (metric / verdict.alone - 1) for metric in metrics], "+.1f", " %")


def _list_seeds(workload: str, options: argparse.Namespace) -> list[Simulated]:
    machines = EIGHT
    if workload in ORDINARY:  # with the step time of its real runs
        machines = (Machine(round(len(EIGHT) * SECONDS[workload] / STEP_SECONDS, 3)),) * len(machines)
    share = 0.1 if options.quick else 1.0
    return [Simulated(workload, seed, share, machines, rate=options.rate) for seed in range(options.seeds)]


def show_half(runs: SimulatedRuns, half: str, options: argparse.Namespace) -> None:
    """Record a row for each workload of a half, and their summary."""
    names = [each.__name__.lower() for each in HALVES[half]]
    jobs = {name: _list_seeds(name, options) for name in options.workload or names if name in names}
    runs.run([job for each in jobs.values() for job in each])
    rate = "" if options.rate == 1 else f", {options.rate:g} times the rate"
    table = f"{half} workloads{rate}, {options.seeds} seed{'s' * (options.seeds > 1)}"
    verdicts = []
    far_worse = 0
    for name, seeds in jobs.items():
        verdict = runs.judge(seeds)
        verdicts.append(verdict)
        far_worse += not verdict.is_as_good and verdict.metric > mean(runs.measure_alone(seeds[0], 0.8))
        cells = {
            "times fewer steps": (verdict.fewer_steps, f"{verdict.fewer_steps:.1f}"),
            "change of the metric": (verdict.metric, _describe_change(verdict.metrics, verdict)),
            "limit": (verdict.limit, _describe_change([verdict.limit], verdict)),
            "as good": (float(verdict.is_as_good), "yes" if verdict.is_as_good else "no"),
        }
        row = f"{name}, {type(find_workload(name)().optimizer).__name__}"
        for column, (value, text) in cells.items():
            # The page has single workloads only at their own rates.
            figure(f"{name}{rate}: {column}", value, table=table, row="" if rate else row, column=column, text=text)
    if len(jobs) < len(names):
        return
    good = sum(each.is_as_good for each in verdicts)
    steps = geometric_mean(each.fewer_steps for each in verdicts)
    label = half + rate
    place = {"table": "the panel", "row": label}
    figure(f"{label}: as good", good, len(names), column="as good", text=f"{good} of {len(names)}", **place)
    figure(f"{label}: steps", steps, column="times fewer steps, geometric mean", text=f"{steps:.1f}", **place)
    column = "worse than one machine with 80 % of its steps"
    figure(f"{label}: far worse", far_worse, column=column, text=str(far_worse), **place)


def _judge_averaged_gradients(runs: SimulatedRuns, jobs: list[Simulated], netlab: str) -> Verdict:
    """Run the jobs with `synchronous_sgd` on real processes, and count their steps."""
    first = jobs[0]
    settings = json.dumps({"program": "synchronous_sgd"})
    real = Runs(netlab, None, None)
    with first.change_constants():  # which forked workers inherit
        results = [
            real.run(Job(first.workload, "auto", len(EIGHT), each.seed, each.share, settings=settings)) for each in jobs
        ]
    return runs.compare(first, [Outcome(each.metric, each.steps, each.seconds) for each in results])


def show_switches(runs: SimulatedRuns, options: argparse.Namespace) -> None:
    """Record what each constant's case gives with it, and without."""
    pairs = {}
    for name in options.constant:
        value, workload = SWITCHES[name]
        jobs = _list_seeds(workload, options)
        pairs[name] = (jobs, [each._replace(changed=((name, value),)) for each in jobs])
    runs.run([job for name, pair in pairs.items() if name != OF_AVERAGED_GRADIENTS for jobs in pair for job in jobs])
    for name, pair in pairs.items():
        value, workload = SWITCHES[name]
        judge = runs.judge
        if name == OF_AVERAGED_GRADIENTS:
            judge = partial(_judge_averaged_gradients, runs, netlab=rented_lab.require_lab(options.netlab))
        on, off = map(judge, pair)
        cells = {
            "change of the metric": (on.metric, _describe_change(on.metrics, on)),
            "change, switched off": (min(off.metric, 1e9), _describe_change(off.metrics, on)),
            "range of one machine's seeds": (on.spread, f"{100 * on.spread / on.alone:.1f} %"),
            "times fewer steps": (on.fewer_steps, f"{on.fewer_steps:.1f}"),
            "fewer steps, switched off": (
                off.fewer_steps,
                f"{off.fewer_steps:.1f}" if off.metric < inf else "diverges",
            ),
        }
        row = f"`{name}` set to {value:g}: {workload}"
        for column, (number, text) in cells.items():
            figure(f"{name}: {column}", number, table="constant and its case", row=row, column=column, text=text)


def show_forecasts(options: argparse.Namespace) -> None:
    """Record how far the simulator is from the timed runs that `finish_sooner --case eight` has kept in a file."""
    real = Runs(rented_lab.require_lab(options.netlab), options.real, None)
    case = CASES["eight"]
    for name in options.workload or ORDINARY:
        kind = find_workload(name)
        entries = sum(each.numel() for each in kind().model.parameters())
        alone = real.run(make_timed_job(case, name))
        many = real.run(make_job_of_many(case, name, entries))
        machines = [Machine(alone.step_seconds)] * case.workers
        bits = 4 * alone.step_seconds / make_timed_job(case, name).step
        encoding = encoding_factor(entries, torch.device("cpu"), lambda: None)
        outcome = simulate(kind, machines, bits, seed=0, encoding=encoding)
        errors = {"steps": outcome.steps / many.steps - 1, "time": outcome.seconds / many.seconds - 1}
        for row, error in errors.items():
            place = {"table": "the simulator's error against real processes", "row": row, "column": name}
            text = f"{round(100 * error):+d} %"
            figure(f"forecast of {row}: {name}", abs(error), 0.15, at_least=False, text=text, **place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a tenth of one workload, and one seed")
    parser.add_argument("--case", choices=[*HALVES, "constants", "forecast"], default="held-out")
    parser.add_argument("--workload", nargs="+", help="default: all of a half")
    parser.add_argument("--constant", nargs="+", choices=SWITCHES, default=list(SWITCHES))
    parser.add_argument("--rate", type=float, default=1.0, help="factor of the learning rate")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--cores", type=int, default=2)
    parser.add_argument("--store", type=Path, help="file that keeps finished runs, so that a series can continue")
    parser.add_argument("--real", type=Path, help="for `forecast`: the --store of `finish_sooner`")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    options = parser.parse_args()
    folder = data_folder()
    if folder is None or not all((folder / each).exists() for each in panel_workloads.FILES):
        skip(f"QUORATE_DATA must name a folder with {', '.join(panel_workloads.FILES)}")
    if options.quick:
        options.seeds = 1
        options.workload = ["income"]
    runs = SimulatedRuns(options.store, options.cores)
    if options.case == "constants":
        show_switches(runs, options)
    elif options.case == "forecast":
        show_forecasts(options)
    else:
        show_half(runs, options.case, options)


if __name__ == "__main__":
    run(main)
