"""How much sooner scripts that accumulate end with `split_work`, beside PyTorch's own ways to divide their steps.

QUORATE_DATA names the folder of the data. `--case quality` only computes the models of coded gradients with `--bits`,
and `--case rates` prints one machine's metric at each `--rate`. These two need no emulated links, and no idle machine.

Reading: Eight real processes train each of the [accumulating scripts](workloads.md#accumulating-scripts) with `"auto"`
and `split_work`, at the script's rate and at a tenth of it. The *true speed-up* is the
[speed-up](../benchmarks.md#speed-up), times the share of its steps with which one machine reaches the same metric, if
that is below 1. The share is interpolated between one machine's runs with 100 %, 90 %, 80 % and so on of the steps.

The [budget](../benchmarks.md#budget) is that of one machine's whole step, which is padded by sleeping, since two cores
cannot compute for eight machines. A third of the padding is in the forward pass. The rest is spread over the backward
pass in proportion to the trained weights, without embeddings, which only look up rows. At 4 and 32 bits, a round trip
takes 20 ms, and a step 1.6 s; it takes 3.2 s for `words` and `adapters`, and 6.4 s for `halves`, which need more of the
cores. On the faster links, a round trip takes 0.4 ms, and a step 6.4 s.

Rows marked "whole runs" have the time and the model of whole runs on the emulated links. For the others, a run that
stops after 14 to 24 steps gives the plan, the time of the start and the end, and the time of a step. The model of that
plan comes from one process, which codes and averages the gradients as eight would. It uses a plain loop in place of a
`Trainer`, and so does the one machine beside it. Exact gradients, and steps that each worker makes alone, have one
machine's model.

The rivals divide each step's micro-batches among the ranks, with PyTorch alone and the same padding. DDP has one
machine's model, in float32 and nearly so in float16. PowerSGD is tried with ranks of 2 and 8, and with the script's
steps and 1.5 times as many; at the script's rate, half of that rate is tried, too. Its model comes from the hook in one
process, with one seed. At 3,200 bits, and with `--rivals ddp`, only DDP is timed.
The tables name the fastest rival whose model is
[as good](../benchmarks.md#as-good). The rivals' times leave out their start, and Quorate's include it, but for
loading modules and compiled code. The model of `ddp_hook()` comes from eight real processes on loopback; it gets
1.5 times the steps if it is not as good without.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from importlib import import_module
from itertools import product
from pathlib import Path
from statistics import geometric_mean, mean
from typing import Any, NamedTuple

from benchmarks.support import accumulating_workloads, rented_lab
from benchmarks.support.accumulating_runs import AccumulatingRuns, OneMachine, read_summary
from benchmarks.support.accumulating_script import count_steps, has_trainer, list_trained
from benchmarks.support.figures import figure, run
from benchmarks.support.ordinary_runs import Job, Result
from benchmarks.support.speed_ups import record_speed_up
from quorate.exchange.coded.buckets import BITS, EXACT

WORKLOADS = (
    *("prose", "codes", "photos", "noise", "letters", "intents", "cautious"),
    *("halves", "words", "verses", "adapters"),
)
HELD_OUT = ("spelling", "denoiser", "ranking", "flow")
"""Workloads of the panel that had no part in the design of the code; here, they accumulate eight micro-batches."""
_DEEP, _DEEP_GOAL = "halves", 6.5  # at 32 bits
_LEAST_SECONDS = {"halves": 6.4, "words": 3.2, "adapters": 3.2}  # of a step; with less, the two cores would limit it
_PRELOADED = {
    "intents": ("quorate.integrations.transformers",),
    "adapters": ("quorate.integrations.transformers", "trl.trainer.sft_trainer"),
}
_WORKERS = 8
_RANKS, _LENGTHS = (2, 8), (1.0, 1.5)
_SHARE_OF_FLOAT16, _LEAD_OF_HOOK = 0.98, 2.0
_TABLE = "budget, rate and workload"
_SUMMARY = "eight machines, geometric mean"
_HOOK_TABLE = "plain DDP at 32 bits, speed-up to one machine's quality"


class Case(NamedTuple):
    """The links of some rows, one for each workload.

    Args:
        seconds: Those of one machine's step.
        steps: Those of a timed run.
    """

    label: str
    bits: int
    delay: str
    goal: float | None = None
    way: str = "auto"
    nodes: tuple[int, ...] = ()
    seconds: float = 1.6
    steps: int = 24


CASES = {
    "4": Case("4 bits", 4, "10ms", 3.0, steps=18),
    "32": Case("32 bits", 32, "10ms", 5.5),
    "320": Case("320 bits", 320, "200us", 7.0, seconds=6.4, steps=18),
    "3200": Case("3,200 bits", 3200, "200us", seconds=6.4, steps=18),
    "hook": Case("32 bits", 32, "10ms", way="hook", steps=18),
    "nodes": Case("two nodes of four, 4 bits", 4, "10ms", nodes=(4, 4)),
    "federation": Case("with `federation=`, 4 bits", 4, "10ms", way="federation"),
}


class Outcome(NamedTuple):
    """Quorate's runs of one workload.

    Args:
        metrics: One for each seed.
        alone: The runs with which these are compared.
        timed: The first run on the emulated links.
    """

    speed_up: float
    metrics: list[float]
    alone: OneMachine
    timed: Result


def _is_alone(plan: dict[str, Any]) -> bool:
    """Return whether the workers have made their steps alone, which leaves the script's own plan in the summary."""
    return plan["name"] == "auto"


class Bench:
    """The runs of one workload at one rate. All rates share the short runs that give the times."""

    def __init__(self, runs: AccumulatingRuns, workload: str, rate: float, options: argparse.Namespace) -> None:
        self.name = workload
        self._runs = runs
        self._options = options
        kind = runs.find_workload(workload)
        self._parameters = sum(each.numel() for each in list_trained(kind()))
        epochs, per_epoch = count_steps(kind, options.share)
        self._steps = epochs * per_epoch
        self._job = Job(workload, share=options.share, rate=rate)
        self.script = OneMachine(runs, self._job)
        self.loop = OneMachine(runs, self._job._replace(way="loop" if has_trainer(kind) else "alone"))

    def _list_seeds(self, job: Job) -> list[Job]:
        return [job._replace(seed=seed) for seed in range(self._options.seeds)]

    def list_coded(self, bits: int, workers: int = _WORKERS) -> list[Job]:
        """Return the jobs that give the models of divided steps, one for each seed."""
        if bits == EXACT or workers == 1:
            return self.loop.list_jobs(self._options.seeds)
        return self._list_seeds(
            self._job._replace(way="coded", settings=json.dumps({"workers": workers, "bits": bits}))
        )

    def _find_step(self, case: Case) -> float:
        return self._options.step or max(case.seconds, _LEAST_SECONDS.get(self.name, 0))

    def _put_on_links(self, case: Case, way: str, **settings: Any) -> Job:
        step = self._find_step(case)
        link = (round(case.bits * self._parameters / step / 1000), case.delay)
        machines = {"workers": len(case.nodes) or _WORKERS, "nodes": case.nodes, "link": link}
        return self._job._replace(way=way, step=step, settings=json.dumps(settings), **machines)

    def _run_shortly(self, case: Case) -> Result:
        job = self._put_on_links(case, case.way, stop=self._options.steps or case.steps)
        return self._runs.run(job._replace(rate=1.0))

    def time_alone(self, case: Case) -> float:
        """Return the seconds of one machine. A longer padding only adds its sleep, so one run serves all cases."""
        timed = self._runs.run(self._job._replace(rate=1.0, step=1.6, settings=json.dumps({"stop": 2})))
        return self._steps * (timed.step_seconds + self._find_step(case) - 1.6)

    def measure_whole(self, case: Case) -> Outcome:
        """Return the outcome of whole runs on the emulated links."""
        jobs = self._list_seeds(self._put_on_links(case, case.way))
        results = [self._runs.run(each) for each in jobs]
        speed_up = self.time_alone(case) / mean(each.seconds for each in results)
        return Outcome(speed_up, self._runs.score(jobs), self.script, results[0])

    def measure(self, case: Case) -> Outcome:
        """Return the outcome of a short run on the emulated links, and of whole runs without them."""
        timed = self._run_shortly(case)
        summary = read_summary(timed)
        plan = summary["plan"]
        is_divided = plan["name"] == "synchronous_sgd" and plan.get("divide") and not plan.get("codec")
        if (is_divided or _is_alone(plan)) and not case.nodes:
            jobs = self.list_coded(plan.get("bits") or EXACT, summary["workers"])
            steps = self._steps
            alone = self.loop
        else:  # only real processes give the model and the number of steps of any other plan
            jobs = self._list_seeds(self._put_on_links(case, case.way, program=plan)._replace(step=0.0, link=None))
            steps = round(mean(self._runs.run(each).steps for each in jobs))
            alone = self.script
        return Outcome(self.time_alone(case) / timed.count_seconds(steps), self._runs.score(jobs), alone, timed)

    def measure_hook(self, case: Case) -> tuple[float, bool]:
        """Return the speed-up of DDP with Quorate's hook, and whether its model is as good."""
        timed = self._run_shortly(case)
        for length in _LENGTHS:
            job = self._job._replace(way="hook", workers=_WORKERS, share=length * self._job.share)
            metrics = self._runs.score(self._list_seeds(job))
            is_as_good = mean(metrics) <= self.loop.find_limit(metrics)
            if is_as_good:
                break
        return self.time_alone(case) / timed.count_seconds(round(length * self._steps)), is_as_good

    def time_rival(self, case: Case, way: str, **settings: Any) -> float:
        """Return the speed-up of a rival that makes the script's steps."""
        is_slow = way != "powersgd" and case.bits < 64 and not case.nodes  # its steps are long, and all equally so
        job = self._put_on_links(case, way, stop=3 if is_slow else 6, **settings)._replace(rate=1.0)
        if case.nodes:
            job = job._replace(workers=1, nodes=case.nodes[:1], link=None)
        return self.time_alone(case) / (self._runs.run(job).step_seconds * self._steps)

    def _list_compressed(self, case: Case) -> list[tuple[float, str, Job]]:
        """Return the speed-up and the name of each setting of PowerSGD, with the job that gives its model."""
        if case.bits > 1000 or self._options.rivals != "all":
            return []
        rates = (1.0, 0.5) if self._job.rate == 1 else (self._job.rate,)
        found = []
        for rank, length, rate in product(_RANKS, _LENGTHS, rates):
            speed_up = self.time_rival(case, "powersgd", rank=rank, only_timed=True) / length
            name = f"PowerSGD of rank {rank}" + (f", {length} times the steps" if length != 1 else "")
            job = self._job._replace(way="powersgd", share=length * self._job.share, rate=rate)
            found.append((speed_up, name, job._replace(settings=json.dumps({"rank": rank}))))
        return sorted(found, key=lambda each: -each[0])

    def _time_ddp(self, case: Case) -> tuple[float, str]:
        found = [(self.time_rival(case, "ddp_fp16"), "DDP with float16")]
        if case.bits >= 64:  # below that, float16 is nearly twice as fast
            found.append((self.time_rival(case, "ddp"), "DDP"))
        return max(found)

    def find_best_rival(self, case: Case) -> tuple[float, str]:
        """Return the speed-up and the name of the fastest rival whose model is as good."""
        if case.nodes:
            return self.time_rival(case, "ddp"), "DDP on one node"
        # At 4 bits, DDP's steps are over five times as long as one machine's.
        least = self._time_ddp(case)[0] if case.bits > 4 else 0.0
        for speed_up, name, job in self._list_compressed(case):
            if speed_up > least:
                metrics = self._runs.score([job])
                if metrics[0] <= self.loop.find_limit(metrics):
                    return speed_up, name
        return self._time_ddp(case)


def _name_rate(rate: float) -> str:
    return {1.0: "own rate", 0.1: "a tenth of the rate"}.get(rate, f"{rate:g} times the rate")


def _record_cell(table: str, row: str, column: str, value: float | str, goal: float | None = None) -> None:
    """Record a number or a method's name."""
    place = {"table": table, "row": row, "column": column}
    if isinstance(value, str):
        figure(f"{row}: {column}", None, text=f"`{value}`", **place)
    else:
        figure(f"{row}: {column}", value, goal, text=f"{value:.2f}", **place)


def _record_count(table: str, row: str, column: str, are_met: Sequence[bool]) -> None:
    text = f"{sum(are_met)} of {len(are_met)}"
    figure(f"{row}: {column}", sum(are_met), len(are_met), table=table, row=row, column=column, text=text)


def _find_mean(values: Sequence[float]) -> float:
    return geometric_mean(values) if all(values) else 0.0


def _describe_plan(summary: dict[str, Any]) -> str:
    plan = summary["plan"]
    if _is_alone(plan):
        return "each alone"
    words = [f"bits={plan['bits']}" if plan.get("bits") else plan["name"]]
    if summary["workers"] != _WORKERS:
        words.append(f"workers={summary['workers']}")
    return ", ".join(words)


def record_case(case: Case, label: str, benches: Sequence[Bench], options: argparse.Namespace) -> None:
    """Record a row for each workload, and their summary."""
    is_whole = options.whole or case.way == "federation"  # whose summary does not say what "auto" has chosen
    label = f"{case.label}, {label}" + (", whole runs" if is_whole else "")
    speed_ups, true_speed_ups, are_good, rivals, over_float16 = [], [], [], [], []
    for bench in benches:
        row = f"{label}: {bench.name}"
        speed_up, metrics, alone, timed = bench.measure_whole(case) if is_whole else bench.measure(case)
        limit = alone.find_limit(metrics)
        speed_ups.append(speed_up)
        true_speed_ups.append(speed_up * alone.find_share(metrics))
        are_good.append(mean(metrics) <= limit)
        goal = _DEEP_GOAL if (bench.name, case) == (_DEEP, CASES["32"]) else None
        _record_cell(_TABLE, row, "true speed-up", true_speed_ups[-1], goal)
        summary = read_summary(timed)
        context = {"summary": summary, "step_seconds": timed.step_seconds, "idle_cores": timed.idle}
        record_speed_up(row, [speed_up], metrics, limit, table=_TABLE, row=row, **context)
        _record_cell(_TABLE, row, "plan", _describe_plan(summary))
        if options.rivals != "none" and case.way == "auto":
            rival, name = bench.find_best_rival(case)
            rivals.append(rival)
            _record_cell(_TABLE, row, "best rival", rival)
            _record_cell(_TABLE, row, "the rival's method", name)
            if case.bits > 1000:
                over_float16.append(true_speed_ups[-1] / bench.time_rival(case, "ddp_fp16"))
    _record_cell(_SUMMARY, label, "true speed-up", _find_mean(true_speed_ups), case.goal)
    _record_cell(_SUMMARY, label, "speed-up", _find_mean(speed_ups))
    _record_count(_SUMMARY, label, "as good", are_good)
    if rivals:
        _record_cell(_SUMMARY, label, "best rival", _find_mean(rivals))
    if over_float16:
        _record_cell(_SUMMARY, label, "speed over DDP with float16", _find_mean(over_float16), _SHARE_OF_FLOAT16)
    elif rivals:
        are_ahead = [ours > theirs for ours, theirs in zip(true_speed_ups, rivals, strict=True)]
        _record_count(_SUMMARY, label, "ahead of the best rival", are_ahead)


def record_hook(case: Case, label: str, benches: Sequence[Bench]) -> None:
    """Record plain DDP with Quorate's hook, beside the best of PyTorch's hooks."""
    leads, are_good = [], []
    for bench in benches:
        row = f"{label}: {bench.name}"
        speed_up, is_as_good = bench.measure_hook(case)
        rival, name = bench.find_best_rival(case)
        leads.append(speed_up / rival)
        are_good.append(is_as_good)
        _record_cell(_HOOK_TABLE, row, "`ddp_hook()`", speed_up)
        _record_count(_HOOK_TABLE, row, "as good", [is_as_good])
        _record_cell(_HOOK_TABLE, row, "PyTorch's best hook", rival)
        _record_cell(_HOOK_TABLE, row, "its method", name)
        _record_cell(_HOOK_TABLE, row, "times sooner", leads[-1])
    _record_cell(_HOOK_TABLE, f"{label}: geometric mean", "times sooner", _find_mean(leads), _LEAD_OF_HOOK)
    _record_count(_HOOK_TABLE, f"{label}: geometric mean", "as good", are_good)


def print_quality(runs: AccumulatingRuns, label: str, benches: Sequence[Bench], options: argparse.Namespace) -> None:
    """Print how good the models of coded gradients are."""
    for bench in benches:
        coded = [job for bits in options.bits for job in bench.list_coded(bits)]
        runs.score([*coded, *bench.loop.list_jobs(options.seeds)])  # together, they keep more cores busy
        for bits in options.bits:
            metrics = runs.score(bench.list_coded(bits))
            limit = bench.loop.find_limit(metrics)
            print(
                f"{bench.name}, {label}, bits={bits}: metric {mean(metrics):.5g},"
                f" one machine {mean(bench.loop.score(options.seeds)):.5g}, limit {limit:.5g},"
                f" {'as good' if mean(metrics) <= limit else 'NOT as good'},"
                f" share of the steps {bench.loop.find_share(metrics):.2f}",
                flush=True,
            )


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a tenth of one workload, one seed, and no rivals")
    parser.add_argument("--case", nargs="+", choices=[*CASES, "quality", "rates"], default=list(CASES)[:5])
    parser.add_argument("--workload", nargs="+", choices=WORKLOADS + HELD_OUT, default=WORKLOADS)
    parser.add_argument("--rate", nargs="+", type=float, default=[1.0, 0.1], help="factors of the learning rate")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--bits", nargs="+", type=int, choices=BITS, default=[2], help="those of the case `quality`")
    parser.add_argument("--whole", action="store_true", help="take Quorate's time and model from whole runs")
    parser.add_argument("--rivals", choices=["all", "ddp", "none"], default="all", help="`ddp` leaves out PowerSGD")
    parser.add_argument("--share", type=float, default=1.0, help="share of each workload's steps")
    parser.add_argument("--step", type=float, help="seconds of one machine's step, in place of the case's")
    parser.add_argument("--steps", type=int, help="steps of a short run, in place of the case's")
    parser.add_argument("--jobs", type=int, default=2, help="untimed runs of one process that are made at once")
    parser.add_argument("--store", type=Path, help="file that keeps finished runs, so that a series can continue")
    ways = ["auto", "federation", "hook", "coded"]
    parser.add_argument("--repeat", nargs="+", choices=ways, default=[], help="ways whose stored runs are outdated")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    options = parser.parse_args()
    if options.quick:
        vars(options).update(case=["32"], workload=["letters"], rate=[0.1], seeds=1, share=0.1, rivals="none")
    return options


def main() -> None:
    options = _parse_options()
    netlab = options.netlab if CASES.keys() & options.case else "unused"
    runs = AccumulatingRuns(rented_lab.require_lab(netlab, *accumulating_workloads.FILES), options.store, options.jobs)
    runs.forget(options.repeat)
    for workload in options.workload if CASES.keys() & options.case else ():
        for module in _PRELOADED.get(workload, ()):
            import_module(module)  # once, for all processes
    benches = {rate: [Bench(runs, each, rate, options) for each in options.workload] for rate in options.rate}
    for name, rate in product(options.case, options.rate):
        label = _name_rate(rate)
        if name == "rates":
            for bench in benches[rate]:
                print(f"{bench.name}, {label}: {mean(bench.loop.score(options.seeds)):.5g}", flush=True)
        elif name == "quality":
            print_quality(runs, label, benches[rate], options)
        elif name == "hook":
            record_hook(CASES[name], label, benches[rate])
        else:
            record_case(CASES[name], label, benches[rate], options)


if __name__ == "__main__":
    run(main)
