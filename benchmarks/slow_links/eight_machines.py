"""What up to eight machines on slow links gain over one, in time to the same loss.

The problem is scaled down, so that two cores can play all machines. Small models take steps that are padded to 0.25 s
by sleeping, as if a GPU computed them. The workers run `"auto"` with no further setting, for 500 steps, at the rate
that is best for one machine. Every 100 steps, the first one validates and saves within `loop.common()`. A round trip
takes 20 ms. With `federation=`, the server's link is ten times as fast as a worker's, and with `--netlab` the workers
accept no inbound connection. `--simulate` compares such runs with the program `server_rounds`. QUORATE_DATA names the
folder of the data.

One machine's steps are interpolated between complete schedules of several lengths, for the same seed. The time of the
many runs from the last worker's `with` to the end. The ideal tries 1, 2 and 4 times the rate; that of the CNN
normalises over all batches, which DDP would not. The peers don't average at the end.

Reading: Without `split_work`, every worker makes all steps of the script, so several machines reach a lower loss in
about the same time. The *gain* converts that into time: it is the time that one machine needs for the same held-out
loss, at the same learning rate, divided by the time of the many. Both models are thus equally good by definition. One
machine's time is interpolated between runs of several lengths, and includes no validation.

Unless the row names another model, `"auto"` trains a GPT of 0.25 million parameters on Shakespeare, for 500 steps. The
LSTM learns the same text, the CNN learns CIFAR-10, and LoRA adapts the GPT to film titles. Links are emulated with the
given [budget](../benchmarks.md#budget), and steps are padded to 0.25 s by sleeping. The gain at twice the best rate is
inflated, because too high a rate slows down the single machine.

The ideal gain is that of one step on all workers' batches, without communication, at the best of three learning rates.
A run can exceed it, since it is no upper bound.

torchft and hivemind each have the best of four settings, and do not validate. hivemind is slower here than on separate
machines, because its averaging fills both cores.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

from benchmarks.support import labs, one_machine, rented_forecast, rented_lab
from benchmarks.support.figures import figure, run
from benchmarks.support.one_machine import STEP_SECONDS, Job, OneMachine
from benchmarks.support.small_tasks import FILES, TASKS
from benchmarks.support.speed_ups import format_with_range

KILL_SECONDS = 60.0


class Case(NamedTuple):
    """A row of the table.

    Args:
        goal: The least gain.
        share: The least share of the ideal gain; None: the ideal is not computed.
        rate: The factor of one machine's best rate.
    """

    label: str
    goal: float | None = None
    share: float | None = None
    task: str = "gpt"
    workers: int = 8
    bits: float = 4.0
    way: str = "group"
    rate: float = 1.0
    kills: bool = False


CASES = {
    "eight": Case("eight machines, 4 bits", 3.6, 0.0),
    "four": Case("four machines, 4 bits", 1.9, 0.7, workers=4),
    "two": Case("two machines, 4 bits", 1.6, 0.7, workers=2),
    "federation": Case("eight with `federation=`, 4 bits", 3.2, way="federation"),
    "kills": Case("`federation=`, one of eight killed every minute", 1.0, way="federation", kills=True),
    "faster": Case("eight, 40 bits", 3.6, bits=40),
    "half-rate": Case("eight, 4 bits, half the best rate", 1.0, rate=0.5),
    "twice-rate": Case("eight, 4 bits, twice the best rate", 1.0, rate=2.0),
    **{name: Case(f"eight, 4 bits: {TASKS[name].label}", share=0.6, task=name) for name in ("cnn", "lstm", "lora")},
    "torchft": Case("torchft's streaming DiLoCo, eight, 4 bits", way="torchft"),
    "hivemind": Case("hivemind's local updates, eight, 4 bits", way="hivemind"),
}
# The factor of the rate; then torchft's fragments and settings of `stream_diloco`, or those of `make_optimizer`.
# The first ones are the best.
PEERS = {
    "torchft": ((1, 3, 7, 6, 0.5, 1.0), (1, 3, 7, 6, 0.0, 2.0), (1.5, 3, 7, 6, 0.0, 2.0), (1, 1, 20, 0, 0.7, 0.7)),
    "hivemind": ((1.5, 60, 16), (1, 32, 8), (2, 32, 8), (1.5, 120, 16)),
}


def _count_parameters(task: str) -> int:
    return sum(each.numel() for each in TASKS[task].build().parameters() if each.requires_grad)


def make_link(task: str, bits: float) -> labs.Link:
    """Return the link with a budget, which is that many Mbit/s for the GPT."""
    rate = round(1e3 * bits * _count_parameters(task) / _count_parameters("gpt"))
    return labs.Link(f"{rate}kbit", "10ms", 125.0 * rate, 0.01, f"{rate} kbit/s")


def train_in_group(netlab: str, job: Job, case: Case, python: str | None = None) -> dict[str, Any]:
    """Return the loss and the time of machines in a process group."""
    link = make_link(case.task, case.bits)
    settings = {"size": job.workers, "link": link, "netlab": netlab, "timeout": 1800, "python": python}
    lines = labs.run(one_machine.__file__, [json.dumps(job)], **settings)
    # A peer's machines end with different models, and only the first one's counts.
    (loss,) = {each["loss"] for each in lines if "loss" in each and not (job.peer and each["rank"])}
    ended, began = (max(each.get(key, 0) for each in lines) for key in ("ended", "began"))
    return {"loss": loss, "seconds": ended - began}


def train_with_server(netlab: str, job: Job, case: Case) -> dict[str, Any]:
    """Return the loss and the time of machines with `federation=`."""
    link, server = (make_link(case.task, each * case.bits) for each in (1, 10))
    with rented_lab.start(netlab, one_machine.__file__, [job] * job.workers, link, server.rate) as machines:
        while len(starts := [lines[0]["began"] for lines in machines.read_outputs() if lines]) < job.workers:
            if any(each.poll() for each in machines.processes.values()):
                raise RuntimeError("a machine has failed")
            time.sleep(0.5)
        killed = 0
        while case.kills and machines.read_step() < 0.95 * job.steps and machines.processes[0].poll() is None:
            time.sleep(0.5)
            if time.time() > max(starts) + (killed + 0.5) * KILL_SECONDS:
                killed += 1
                machines.restart(killed)
        results = machines.finish()
        periods = sorted({each["period"] for each in machines.read_rounds()})
    seconds = max(each["ended"] for each in results) - max(starts)
    return {"loss": results[0]["loss"], "seconds": seconds, "killed": killed, "periods": periods}


def train_peer(
    netlab: str, jobs: list[Job], case: Case, one: OneMachine, options: argparse.Namespace
) -> list[dict[str, Any]]:
    """Return a peer's runs with the settings that are best for the first seed."""

    def train(job: Job, settings: tuple[float, ...]) -> dict[str, Any]:
        tuned = job._replace(rate=settings[0] * job.rate, peer=settings[1:])
        result = train_in_group(netlab, tuned, case, options.hivemind if case.way == "hivemind" else None)
        time.sleep(5)  # until the peer's many processes are gone
        return result | {"settings": settings}

    if options.tuned:
        return [train(each, PEERS[case.way][0]) for each in jobs]
    trials = [train(jobs[0], each) for each in PEERS[case.way]]
    alone = one.find_seconds([jobs[0]] * len(trials), [each["loss"] for each in trials])
    gains = [seconds / each["seconds"] for seconds, each in zip(alone, trials, strict=True)]
    figure(f"{case.label}: tuning", max(gains), gains=gains, runs=trials)
    best = trials[gains.index(max(gains))]
    return [best, *(train(each, best["settings"]) for each in jobs[1:])]


def measure(netlab: str, case: Case, one: OneMachine, options: argparse.Namespace) -> None:
    """Measure and record a row."""
    rate = case.rate * one.find_rate(case.task)
    jobs = [Job(case.task, options.steps, seed, rate, case.way, case.workers) for seed in range(options.seeds)]
    if case.way in PEERS:
        runs = train_peer(netlab, jobs, case, one, options)
    else:
        train = train_in_group if case.way == "group" else train_with_server
        runs = [train(netlab, each, case) for each in jobs]
    alone = one.find_seconds(jobs, [each["loss"] for each in runs])
    gains = [seconds / each["seconds"] for seconds, each in zip(alone, runs, strict=True)]
    place = {"table": "machines and budget", "row": case.label}
    text = format_with_range(gains, ".2f")
    more = {"text": text, "runs": runs, "rate": rate, "workers": case.workers, "bits": case.bits}
    figure(f"{case.label}: gain", mean(gains), case.goal, column="gain", **more, **place)
    figure(f"{case.label}: seeds", len(runs), column="seeds", **place)
    if case.share is not None:
        ideal = mean(one.find_ideal_gains(jobs))
        share = 100 * mean(gains) / ideal
        figure(f"{case.label}: ideal gain", ideal, column="ideal gain", text=f"{ideal:.1f}", **place)
        text = f"{share:.0f} %"
        figure(f"{case.label}: share", share, 100 * case.share, column="share of the ideal", text=text, **place)
    for column, key, unit in (("held-out loss", "loss", ""), ("time", "seconds", "s")):
        figure(f"{case.label}: {column}", mean(each[key] for each in runs), column=column, unit=unit, **place)
    if options.simulate and case == CASES["federation"]:
        links = [make_link(case.task, each * case.bits) for each in (1, 10)]
        arguments = [("small", case.workers, each.steps, each.seed, rate, STEP_SECONDS, *links) for each in jobs]
        rented_forecast.compare("eight machines", arguments, runs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="60 steps and one seed")
    parser.add_argument("--case", nargs="+", choices=CASES, default=["eight"])
    parser.add_argument("--steps", type=int, default=500, help="of the many machines")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--simulate", action="store_true", help="simulate the case `federation`, too")
    parser.add_argument("--hivemind", metavar="PYTHON", help="interpreter that has both hivemind and Quorate")
    parser.add_argument("--tuned", action="store_true", help="give the peers the settings that were the best")
    parser.add_argument("--store", type=Path, help="file that keeps the losses of one machine")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    options = parser.parse_args()
    if options.quick:
        options.steps = 60
        options.seeds = 1
    netlab = rented_lab.require_lab(options.netlab, *FILES)
    one = OneMachine(options.steps, options.store)
    for name in options.case:
        measure(netlab, CASES[name], one, options)


if __name__ == "__main__":
    run(main)
