"""What eight rented machines gain over one with `federation=`, in time to the same loss.

The problem is scaled down, so that two cores can play all machines. A GPT of 0.25 million parameters takes steps that
are padded to 0.25 s by sleeping, as if a GPU computed them. Each worker's link has 4 Mbit/s, which is 4 bits for each
parameter and step, as 100 Mbit/s are for 6 million parameters. The server's has 40 Mbit/s, and a round trip takes
20 ms. With `--netlab`, the workers accept no inbound connection. They run `"auto"` with no further setting, for 500
steps, at the rate that is best for one machine. `--kills` kills one of them every minute, and starts it again in an
empty folder. `--simulate` compares with the program `server_rounds`. QUORATE_DATA names the folder of the text.

Reading: The gain is the time that one machine needs for the same held-out loss, over the time of the eight, from the
last worker's `with` to the end. It is the mean of three seeds, with their range. One machine's time is computed from
its steps. These are interpolated between complete schedules of several lengths, for the same seed.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import torch
from torch import nn

import quorate
from benchmarks.support import labs, rented_forecast, rented_lab
from benchmarks.support.figures import figure, run
from benchmarks.support.paths import python_command
from benchmarks.support.second_machine_jobs import TEXT
from benchmarks.support.small_gpt import BATCH, SmallGpt, compute_loss, find_factor, load_rows

LINK = labs.Link("4mbit", "10ms", 0.5e6, 0.01, "4 Mbit/s")
SERVER = labs.Link("40mbit", "10ms", 5e6, 0.01, "40 Mbit/s")
WORKERS = 8
STEP_SECONDS = 0.25
RATES = (0.001, 0.002, 0.004, 0.008)
LENGTHS = (1, 2, 3, 4)  # of one machine's runs, relative to those of eight; the rate is tuned on the third
KILL_SECONDS = 60.0


class Job(NamedTuple):
    """One training; alone, it does not sleep."""

    steps: int
    seed: int
    rate: float
    is_alone: bool = False


def work(job: Job) -> None:
    """Train as one machine, and print a JSON line with the loss and the times."""
    torch.set_num_threads(1)
    train, test = load_rows()
    torch.manual_seed(job.seed)
    model = SmallGpt()
    optimizer = torch.optim.AdamW(model.parameters(), job.rate, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: find_factor(step, job.steps))
    context: Any = nullcontext()
    if not job.is_alone:
        settings = {"federation": os.environ["INVITATION"], "steps": job.steps, "workers": WORKERS}
        context = quorate.distributed(model, optimizer, "auto", **settings)
    torch.manual_seed(1000 * job.seed + 100 + int(os.environ.get("WORKER", 0)))
    print(json.dumps({"began": time.time()}), flush=True)
    with context:
        for _ in range(job.steps):
            mark = time.thread_time()
            optimizer.zero_grad()
            rows = train[torch.randint(len(train), (BATCH,))]
            loss = compute_loss(model(rows[:, :-1]), rows[:, 1:])
            if not job.is_alone:  # the backward pass takes twice as long as the forward pass
                time.sleep(max(0.0, STEP_SECONDS - 3 * (time.thread_time() - mark)))
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
    ended = time.time()
    with torch.no_grad():
        print(json.dumps({"loss": float(compute_loss(model(test[:, :-1]), test[:, 1:])), "ended": ended}), flush=True)


class OneMachine:
    """Tunes and runs one machine, and tells the time in which it reaches a loss.

    Args:
        path: A file that keeps the losses, if any.
    """

    def __init__(self, steps: int, seeds: range, path: Path | None) -> None:
        self._path = path
        self._losses = json.loads(path.read_text()) if path is not None and path.exists() else {}
        tuning = dict(zip(RATES, self._run([Job(LENGTHS[2] * steps, 0, each, True) for each in RATES]), strict=True))
        self.rate = min(tuning, key=tuning.__getitem__)
        lengths = [each * steps for each in LENGTHS]
        losses = iter(self._run([Job(each, seed, self.rate, True) for seed in seeds for each in lengths]))
        self._curves = [[(each, next(losses)) for each in lengths] for _ in seeds]
        figure("one machine's best rate", self.rate, tuning=tuning, curves=self._curves)

    def _run(self, jobs: list[Job]) -> list[float]:
        def train(job: Job) -> None:
            if json.dumps(job) not in self._losses:
                output = subprocess.check_output([*python_command(__file__), "--worker", json.dumps(job)])
                self._losses[json.dumps(job)] = json.loads(output.splitlines()[-1])["loss"]

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(train, jobs))
        if self._path is not None:
            self._path.write_text(json.dumps(self._losses))
        return [self._losses[json.dumps(each)] for each in jobs]

    def find_seconds(self, loss: float, seed: int) -> float:
        """Return the time to a loss, which is taken to be linear in the logarithm of the steps between two runs."""
        pairs = list(pairwise(self._curves[seed]))
        (fewer, above), (more, below) = next((pair for pair in pairs if loss >= pair[1][1]), pairs[-1])
        return STEP_SECONDS * fewer * (more / fewer) ** ((above - loss) / (above - below))


def train_together(netlab: str, job: Job, kills: bool) -> dict[str, Any]:
    """Return the loss and the time of eight machines."""
    with rented_lab.start(netlab, __file__, [job] * WORKERS, LINK, SERVER.rate) as machines:
        while len(starts := [lines[0]["began"] for lines in machines.read_outputs() if lines]) < WORKERS:
            if any(each.poll() for each in machines.processes.values()):
                raise RuntimeError("a machine has failed")
            time.sleep(0.5)
        killed = 0
        while kills and machines.read_step() < 0.95 * job.steps and machines.processes[0].poll() is None:
            time.sleep(0.5)
            if time.time() > max(starts) + (killed + 0.5) * KILL_SECONDS:
                killed += 1
                machines.restart(killed)
        results = machines.finish()
        rounds = machines.read_rounds()
    seconds = max(each["ended"] for each in results) - max(starts)
    made = sum(sum(each["worker_steps"].values()) for each in rounds)
    periods = sorted({each["period"] for each in rounds})
    return {"loss": results[0]["loss"], "seconds": seconds, "killed": killed, "steps": made, "periods": periods}


def measure(netlab: str, options: argparse.Namespace) -> None:
    """Measure and record the gains."""
    seeds = range(options.seeds)
    one = OneMachine(options.steps, seeds, options.store)
    jobs = [Job(options.steps, seed, one.rate) for seed in seeds]
    runs = [train_together(netlab, each, options.kills) for each in jobs]
    gains = [one.find_seconds(each["loss"], seed) / each["seconds"] for seed, each in enumerate(runs)]
    row = "one is killed every minute" if options.kills else "undisturbed"
    place = {"table": "eight machines", "row": row}
    text = f"{mean(gains):.2f} ({min(gains):.2f} to {max(gains):.2f})"
    figure(f"{row}: gain", mean(gains), 1.0 if options.kills else 2.4, column="gain", text=text, runs=runs, **place)
    for column, key, unit in (("held-out loss", "loss", ""), ("time", "seconds", "s")):
        figure(f"{row}: {column}", mean(each[key] for each in runs), column=column, unit=unit, **place)
    if options.simulate:
        arguments = [("small", WORKERS, each.steps, each.seed, each.rate, STEP_SECONDS, LINK, SERVER) for each in jobs]
        rented_forecast.compare("eight machines", arguments, runs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="60 steps and one seed")
    parser.add_argument("--steps", type=int, default=500, help="of the eight machines")
    parser.add_argument("--seeds", type=int, default=3)
    disturbance = parser.add_mutually_exclusive_group()
    disturbance.add_argument("--kills", action="store_true", help="kill a worker every minute")
    disturbance.add_argument("--simulate", action="store_true", help="simulate the runs, too")
    parser.add_argument("--store", type=Path, help="file that keeps the losses of one machine")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(Job(*json.loads(options.worker)))
        return
    if options.quick:
        options.steps = 60
        options.seeds = 1
    netlab = rented_lab.require_lab(options.netlab, TEXT)
    measure(netlab, options)


if __name__ == "__main__":
    run(main)
