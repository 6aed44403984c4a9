"""What a second machine on a slow link gains over one machine, in time to the same loss.

Each machine is one process with one thread. Two train by `quorate.distributed(model, optimizer, "auto")`, or by its
Lightning or Trainer form; their time includes the start and the end. One machine trains with a complete schedule of
1.85 times the steps for each seed. Its steps to the same held-out loss follow from that loss, and from the slope to a
shorter run of the first seed. Its time for a step is measured before and after each run of two machines, by two such
processes at once, so that the processor is equally busy. The GPT's learning rate is tuned on the first seed, for one
machine and for two at 100 Mbit/s; the other scripts are not tuned. `second_machine_jobs` has the scripts, and
QUORATE_DATA names the folder of their data. With `--store FILE`, finished runs are kept, so that a series can continue.
`--torchft N` adds the best of N settings of torchft's streaming DiLoCo. `--federation` instead compares three ways at
the rate that is best for one machine: "auto" with `federation=`, through a server on a third such link, and without
inbound connections if `--netlab` is given; "auto" in a process group; and torchft with the best of its settings.

The gain by processor time takes one machine's step from the run itself, so it varies less. It is a little too high if
other processes displace the script's caches.

Reading: The gain is defined as in the previous section: one machine's time to the same held-out loss, divided by that
of two. Here, the steps are computed and not padded, and they share two cores with the emulated link. A single run's
gain therefore varies by about 15 %. One machine's time is computed from its number of steps, which is extrapolated if
it needs more than 1.85 times as many.

In the first table, the ideal gain and torchft's gain come from one seed, with the best of the settings that were tried.
The second table trains the GPT in three ways. For the third, the simulator is given the real run's computing time, so
its error is only that of the communication and of the model.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from math import exp, log
from pathlib import Path
from statistics import mean
from typing import Any

import torch

from benchmarks.support import labs, rented_forecast, rented_lab
from benchmarks.support.figures import figure, run
from benchmarks.support.paths import python_command
from benchmarks.support.second_machine_jobs import IMAGES, SCRIPTS, TEXT, Job, Stopwatch, fetch_pretrained
from benchmarks.support.speed_ups import format_with_range

LINKS = {
    "100": labs.Link("100mbit", "10ms", 12.5e6, 1e-2, "100 Mbit/s, 20 ms round trip"),
    "10": labs.Link("10mbit", "50ms", 1.25e6, 5e-2, "10 Mbit/s, 100 ms round trip"),
}
TITLES = {
    "gpt": "GPT of 7 million parameters, plain loop",
    "resnet": "ResNet-18 on CIFAR-10, Lightning",
    "lora": "distilgpt2 with LoRA, Trainer",
}
LENGTHS = (1.25, 1.85)  # of one machine's runs, relative to those of two
RATES = {"gpt": (0.5, 0.71), "resnet": (1.0,), "lora": (1.0,)}
TIMED = 33  # steps of one machine, before and after each run of two
TORCHFT = ((3, 2, 0.0), (3, 2, 0.5), (6, 3, 0.0))  # see `Job.peer`; the first is the best
TORCHFT_RATE = 0.71  # 1.42 times the best rate of one machine, as `auto` raises it


def work(job: Job) -> None:
    """Train as one machine; the first prints a JSON line."""
    torch.set_num_threads(1)
    watch = Stopwatch()
    loss = SCRIPTS[job.script](job, watch)
    if os.environ.get("WORKER", os.environ.get("RANK", "0")) == "0":
        times = {"seconds": watch.seconds, "computing": watch.computing, "step": watch.step_seconds}
        times["processor"] = watch.processor
        print(json.dumps({"loss": loss, **times}), flush=True)
    os._exit(0)  # torchft's threads would keep the process alive


class Series:
    """Runs jobs, each only once.

    Args:
        path: The file that keeps their results, if any.
    """

    def __init__(self, netlab: str, path: Path | None) -> None:
        self._netlab = netlab
        self._path = path
        self._step_seconds = 0.0
        self._results = {}
        if path is not None and path.exists():
            self._results = dict(map(json.loads, path.read_text().splitlines()))

    def run(self, job: Job, link: str = "") -> dict[str, float]:
        """Return the loss and the times of a job, on two machines if a link is given."""
        key = json.dumps([*job, link])
        if key not in self._results:
            self._results[key] = self._start(job, link)
            if self._path is not None:
                with self._path.open("a") as file:
                    print(json.dumps([key, self._results[key]]), file=file)
        return self._results[key]

    def _start(self, job: Job, link: str) -> Any:
        if link:
            if job.script == "lora":  # the shaped network reaches no model hub
                fetch_pretrained()
                os.environ["HF_HUB_OFFLINE"] = "1"
            before = self._step_seconds or self._time_step(job)
            (result,) = self._start_two(job, LINKS[link])
            self._step_seconds = self._time_step(job)
            return result | {"step_alone": [before, self._step_seconds]}
        command = [*python_command(__file__), "--worker", json.dumps(job)]
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        return json.loads(subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE).stdout)

    def _start_two(self, job: Job, link: labs.Link) -> list[Any]:
        if job.way != "federation":
            return labs.run(__file__, [json.dumps(job)], size=2, link=link, netlab=self._netlab, timeout=3600)
        with rented_lab.start(self._netlab, __file__, [job] * 2, link) as machines:
            return machines.finish()

    def _time_step(self, job: Job) -> float:
        """Return the seconds of a step on one machine, now."""
        short = Job(job.script, "timed", min(TIMED, job.steps), job.seed, job.rate)
        with ThreadPoolExecutor(2) as pool:
            return mean(each["step"] for each in pool.map(self._start, [short] * 2, [""] * 2))

    def run_alone(self, jobs: list[Job]) -> list[float]:
        """Run jobs of one machine, two at a time, and return their losses."""
        with ThreadPoolExecutor(2) as pool:
            return [each["loss"] for each in pool.map(self.run, jobs)]


class OneMachine:
    """Tunes and runs one machine, and tells the steps and the time in which it reaches a loss."""

    def __init__(self, series: Series, script: str, steps: int, seeds: range) -> None:
        fewer, self._steps = (round(steps * each) for each in LENGTHS)
        trials = series.run_alone([Job(script, "alone", self._steps, 0, rate) for rate in RATES[script]])
        tuning = dict(zip(RATES[script], trials, strict=True))
        self.rate = min(tuning, key=tuning.__getitem__)
        jobs = [Job(script, "alone", fewer, 0, self.rate)]
        jobs += [Job(script, "alone", self._steps, seed, self.rate) for seed in seeds]
        shorter, *self._losses = series.run_alone(jobs)
        self._slope = (self._losses[0] - shorter) / log(self._steps / fewer)
        more = {"seeds": self._losses, "shorter": shorter, "tuning": tuning}
        figure(f"{script}: one machine's loss after {self._steps} steps", mean(self._losses), **more)

    def count_steps(self, loss: float, seed: int) -> float:
        """Return the steps to a loss, which is taken to be linear in their logarithm."""
        return self._steps * exp((loss - self._losses[seed]) / self._slope)

    def find_gain(self, result: dict[str, Any], seed: int = 0) -> float:
        """Return the time that one machine needs for a run's loss, over that run's time."""
        return self.count_steps(result["loss"], seed) * mean(result["step_alone"]) / result["seconds"]

    def find_steady_gain(self, result: dict[str, Any], steps: int, seed: int) -> float:
        """Return the gain if a step of one machine takes the processor time that the script has used in the run."""
        return self.count_steps(result["loss"], seed) * result["processor"] / steps / result["seconds"]


def report(script: str, link: str, column: str, value: float, target: float | None = None, **more: Any) -> None:
    """Record a cell of the table."""
    row = f"{TITLES[script]}; {LINKS[link].label}"
    figure(f"{row}: {column}", value, target, table="script and link", row=row, column=column, **more)


def compare(series: Series, options: argparse.Namespace) -> None:
    """Measure and record the gains of a script."""
    script, link, steps = options.script, options.link, options.steps
    seeds = range(options.seeds)
    one = OneMachine(series, script, steps, seeds)
    ideal_loss = min(series.run_alone([Job(script, "ideal", steps, 0, rate) for rate in RATES[script]]))
    ideal = one.count_steps(ideal_loss, 0) / steps
    tuning = {rate: series.run(Job(script, "auto", steps, 0, rate), "100")["loss"] for rate in RATES[script]}
    rate = min(tuning, key=tuning.__getitem__)
    results = [series.run(Job(script, "auto", steps, seed, rate), link) for seed in seeds]
    gains = [one.find_gain(results[seed], seed) for seed in seeds]
    target = 0.8 * ideal
    if script == "gpt":
        target = 1.5 if link == "100" else 1.0
    text = format_with_range(gains, ".2f")
    report(script, link, "gain of `auto`", mean(gains), target, text=text, seeds=gains, runs=results, tuning=tuning)
    report(script, link, "ideal gain", ideal)
    if script == "gpt":
        share = 100 * mean(each["computing"] / each["seconds"] for each in results)
        report(script, link, "time in the script's computation", share, 93 if link == "100" else None, unit="%")
    if options.torchft:
        rate *= 1.42  # as `auto` raises it
        runs = [series.run(Job(script, "torchft", steps, 0, rate, each), link) for each in TORCHFT[: options.torchft]]
        best = max(map(one.find_gain, runs))
        report(script, link, "gain of torchft", best, runs=runs)
        figure("time to the loss over torchft's", best / gains[0], 1.0, at_least=False)


def compare_transports(series: Series, options: argparse.Namespace) -> None:
    """Measure and record the GPT's gains with and without a server, and torchft's."""
    link, steps = options.link, options.steps
    seeds = range(options.seeds)
    one = OneMachine(series, "gpt", steps, seeds)
    ways = {"federation": (one.rate, None), "auto": (one.rate, None), "torchft": (TORCHFT_RATE, TORCHFT[0])}
    runs = {way: [] for way in ways}
    for seed in seeds:
        for way, settings in ways.items():
            runs[way].append(series.run(Job("gpt", way, steps, seed, *settings), link))
    gains = {way: [one.find_gain(results[seed], seed) for seed in seeds] for way, results in runs.items()}
    table = f"two machines; {LINKS[link].label}"
    rows = {"federation": '`"auto"` with `federation=`', "auto": '`"auto"` in a process group', "torchft": "torchft"}
    for way, row in rows.items():
        place = {"table": table, "row": row}
        text = f"{mean(gains[way]):.2f} ({min(gains[way]):.2f} to {max(gains[way]):.2f})"
        target = 1.4 if way == "federation" else None
        figure(f"{row}: gain", mean(gains[way]), target, column="gain", text=text, runs=runs[way], **place)
        steady = [one.find_steady_gain(each, steps, seed) for seed, each in enumerate(runs[way])]
        text = f"{mean(steady):.2f} ({min(steady):.2f} to {max(steady):.2f})"
        figure(f"{row}: gain by processor time", mean(steady), column="gain by processor time", text=text, **place)
        for column, key, unit in (("held-out loss", "loss", ""), ("time", "seconds", "s")):
            figure(f"{row}: {column}", mean(each[key] for each in runs[way]), column=column, unit=unit, **place)
    if options.simulate:
        real = runs["federation"][: options.simulate]
        jobs = [
            ("gpt", 2, steps, seed, 1e-3 * one.rate, each["computing"] / steps, LINKS[link])
            for seed, each in enumerate(real)
        ]
        rented_forecast.compare("two machines", jobs, real)
    ours = mean(gains["federation"])
    figure("gain with a server, over that of a process group", ours / mean(gains["auto"]), 0.9)
    figure("time to the loss with a server, over torchft's", mean(gains["torchft"]) / ours, 0.8, at_least=False)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="60 steps and one seed")
    parser.add_argument("--script", choices=SCRIPTS, default="gpt")
    parser.add_argument("--link", choices=LINKS, default="100", help="Mbit/s")
    parser.add_argument("--steps", type=int, default=600, help="of the two machines")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--torchft", type=int, nargs="?", const=len(TORCHFT), help="settings of torchft to try")
    parser.add_argument("--federation", action="store_true", help="compare the GPT with and without a server")
    parser.add_argument("--simulate", type=int, default=0, help="seeds of --federation that are simulated, too")
    parser.add_argument("--store", type=Path, help="file that keeps the finished runs of this commit and machine")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(Job(*json.loads(options.worker)))
    if (options.torchft or options.federation) and options.script != "gpt":
        parser.error("--torchft and --federation need --script gpt")
    if options.quick:
        options.steps = 60
        options.seeds = 1
    netlab = rented_lab.require_lab(options.netlab, TEXT, IMAGES)
    (compare_transports if options.federation else compare)(Series(netlab, options.store), options)


if __name__ == "__main__":
    run(main)
