"""A plain loop with `federation=`, on distant machines that fail or lie.

The server and each worker have a link of 100 Mbit/s, with 150 ms round trip. Each worker begins in an empty folder;
with `--netlab`, it accepts no inbound connection. The script is the GPT of `second_machine`, with all defaults of
`federation=`. `--part busy` trains 7.3 million parameters on two workers, beside torchft's streaming DiLoCo with open
ports and the same period; `averaging` does so with the settings for short runs.
`failures` trains 1.9 million on three, kills one of them every minute and the server once,
and repeats the run undisturbed, with as many tokens. `liar` trains 0.5 million on five, of which one reverses its
updates; `loud-liar` also multiplies them by 10.
`capacity` times rounds of workers that compute nothing. QUORATE_DATA names the folder of the text.

Reading: Each figure is of one run, and all machines share two cores. Times include the start and the end. A pause is
the longest time between two steps of a worker, outside the server's restart and the run's end.
A liar that only reverses its updates shortens the mean's step, which does no harm in so short a run.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

import torch
from torch import nn

import quorate
from benchmarks.support import labs, network
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.paths import ROOT, python_command
from benchmarks.support.second_machine_jobs import LENGTH, TEXT, Gpt, Stopwatch, make_schedule, split_rows
from quorate.core.jsonl import read_lines
from quorate.network.identity import provisioning
from quorate.runs.own_loop._federation.model_parts import ModelParts

LINK = labs.Link("100mbit", "75ms", 12.5e6, 0.075, "100 Mbit/s, 150 ms round trip")
PERIOD = 50
KILL_SECONDS = 60.0


class Job(NamedTuple):
    """The script of one worker, which multiplies its updates by `factor`, and uses torchft without an `invitation`."""

    workers: int
    steps: int
    width: int = 384
    layers: int = 4
    aggregator: str = "mean"
    averages: bool = False
    factor: float = 1.0
    computes: bool = True
    invitation: str = ""


def distribute(job: Job, model: Gpt, optimizer: torch.optim.Optimizer) -> Any:
    """Return the context of the loop."""
    if not job.invitation:
        from benchmarks.peers.torchft_peer import stream_diloco

        torch.manual_seed(int(os.environ["RANK"]))
        fragments = [nn.ModuleList([model.bytes, model.places, model.output]), *model.layers]
        return stream_diloco(fragments, optimizer, PERIOD // len(fragments), 5, 0.9)
    if job.factor != 1:
        compute_update = ModelParts.compute_update
        ModelParts.compute_update = lambda *args: job.factor * compute_update(*args)
    settings = {"steps": job.steps, "workers": job.workers, "aggregator": job.aggregator}
    if job.averages:
        settings |= {"outer_optimizer": "sgd", "period": 20}
    if not job.computes:
        settings |= {"period": 1, "overlap": 0}
    return quorate.distributed(model, optimizer, "diloco", federation=job.invitation, **settings)


def work(job: Job) -> None:
    """Train as one worker; print a JSON line for each step, and one with the result."""
    train, test = split_rows(torch.tensor(list((data_folder() / TEXT).read_bytes())), LENGTH + 1, 40)
    torch.manual_seed(0)
    model = Gpt(job.width, job.layers, job.width // 64)
    optimizer = torch.optim.AdamW(model.parameters(), 7e-4, betas=(0.9, 0.95), fused=True)
    watch = Stopwatch()
    optimizer.register_step_post_hook(watch.stop)  # before the hooks that communicate
    schedule = make_schedule(optimizer, job.steps)
    with watch.time_all(), distribute(job, model, optimizer):
        for step in range(job.steps):
            print(json.dumps({"time": time.time()}), flush=True)
            watch.start()
            if job.computes or step == 0:
                optimizer.zero_grad()
                model(train[torch.randint(len(train), (8,))]).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
    with torch.no_grad():
        loss = float(model(test)) if job.computes else 0.0
    print(json.dumps({"loss": loss, "seconds": watch.seconds, "computing": watch.computing}), flush=True)
    os._exit(0)  # torchft's threads would keep the process alive


class Machines:
    """The server, as machine 0, and the workers of one run."""

    def __init__(self, netlab: str, job: Job, stack: ExitStack) -> None:
        self._netlab = netlab
        self._job = job
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._call("up", job.workers + 1, "--rate", LINK.rate, "--delay", LINK.delay)
        stack.callback(self._call, "down", "--kill")
        (device,) = json.loads(self._call("run", 0, "--", "ip", "-json", "-4", "address", "show", "eth0"))
        provisioning.init(self._folder / "net", hosts=[device["addr_info"][0]["local"]])
        for number in range(1, job.workers + 1):
            provisioning.invite(self._folder / "net", f"w{number}", self._folder / f"w{number}.json")
            if Path(netlab).name != "network.py":
                self._call("set", number, "--closed", 1)

    def _make_command(self, verb: str, *words: object) -> list[str]:
        return [self._netlab, verb, "--lab", "qrented", *map(str, words)]

    def _call(self, *words: Any) -> bytes:
        return subprocess.run(self._make_command(*words), check=True, stdout=subprocess.PIPE).stdout

    def restart(self, number: int) -> None:
        """Kill a machine's process, if it has one, and start it in an empty folder."""
        if number in self.processes:
            self.processes[number].kill()
            self.processes[number].wait()
        words = [sys.executable, "-m", "quorate", "federation", "serve", "--identity", "../net", "--out", "../run"]
        if number:
            job = self._job._replace(invitation=f"../w{number}.json", factor=self._job.factor if number == 2 else 1)
            words = [*python_command(__file__), "--worker", json.dumps(job)]
        home = Path(tempfile.mkdtemp(prefix="worker" if number else "server", dir=self._folder))
        environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "QUORATE_DATA": str(data_folder())}
        with (home / "output").open("w") as output:
            command = self._make_command("run", number, "--", *words)
            self.processes[number] = subprocess.Popen(command, cwd=home, env=environment, stdout=output)

    def read_rounds(self) -> list[Any]:
        """Return the server's record of the rounds."""
        return read_lines(self._folder / "run" / "metrics.jsonl", warn=False)

    def read_outputs(self) -> list[list[Any]]:
        """Return the lines of each process that has been a worker."""
        return [read_lines(path, warn=False) for path in self._folder.glob("worker*/output")]

    def finish(self) -> list[Any]:
        """Wait for the workers, and return their results."""
        if any(each.wait(3600) for number, each in self.processes.items() if number):
            raise RuntimeError("a worker has failed")
        results = [line for lines in self.read_outputs() for line in lines if "loss" in line]
        if len({each["loss"] for each in results}) != 1:
            raise RuntimeError(f"the workers have ended with different models: {results}")
        return results


@contextmanager
def start_machines(netlab: str, job: Job) -> Iterator[Machines]:
    """Start the server and all workers."""
    with ExitStack() as stack:
        machines = Machines(netlab, job, stack)
        for number in range(job.workers + 1):
            machines.restart(number)
        yield machines


def train(netlab: str, job: Job) -> list[Any]:
    """Return the workers' results of an undisturbed run."""
    with start_machines(netlab, job) as machines:
        return machines.finish()


def report(table: str, row: str, column: str, value: float, target: float | None = None, **more: Any) -> None:
    """Record a cell of a table."""
    figure(f"{row}: {column}", value, target, table=table, row=row, column=column, **more)


def measure_busy(netlab: str, steps: int) -> None:
    """Record the share of the time in which two workers compute."""
    job = Job(2, steps // 2)
    ours = train(netlab, job)
    lines = labs.run(__file__, [json.dumps(job)], size=2, link=LINK, netlab=netlab, timeout=3600)
    theirs = [each for each in lines if "loss" in each]
    report_busy("Quorate", job, ours, 90)
    report_busy("torchft, with open ports", job, theirs)


def measure_averaging(netlab: str, steps: int) -> None:
    """Record the same without outer momentum, and with a shorter period."""
    job = Job(2, steps // 2, averages=True)
    report_busy('Quorate, `outer_optimizer="sgd", period=20`', job, train(netlab, job), 90)


def report_busy(row: str, job: Job, results: list[Any], target: float | None = None) -> None:
    """Record a row of the table of two workers."""
    table = f"two workers, {job.steps} steps"
    share = 100 * mean(each["computing"] / each["seconds"] for each in results)
    report(table, row, "time in the script's computation", share, target, unit="%")
    report(table, row, "time", max(each["seconds"] for each in results), unit="s")
    report(table, row, "held-out loss", mean(each["loss"] for each in results))


def disturb(machines: Machines, job: Job) -> tuple[int, tuple[float, float]]:
    """Kill processes until the last rounds; return the number of killed workers, and when the server was away."""
    killed = 0
    outage = (0.0, 0.0)
    began = time.time()
    while len(machines.read_rounds()) < job.steps // PERIOD - 2 and machines.processes[0].poll() is None:
        time.sleep(0.5)
        if time.time() > began + (killed + 1) * KILL_SECONDS:
            machines.restart(1 + killed % job.workers)
            killed += 1
        if not any(outage) and time.time() > began + 1.5 * KILL_SECONDS:
            machines.restart(0)
            outage = (time.time(), time.time() + KILL_SECONDS / 3)
    return killed, outage


def measure_failures(netlab: str, steps: int) -> None:
    """Record what killed workers and a killed server cost."""
    job = Job(3, steps * 6 // 5, width=192)
    with start_machines(netlab, job) as machines:
        killed, outage = disturb(machines, job)
        loss = machines.finish()[0]["loss"]
        times = [[line["time"] for line in lines if "time" in line] for lines in machines.read_outputs()]
    gaps = [(first, second - first) for own in times for first, second in pairwise(own[:-1])]
    pause = max(gap for start, gap in gaps if not outage[0] < start < outage[1])
    period = PERIOD * median(gap for _, gap in gaps)
    batches = sum(map(len, times))
    clean = train(netlab, job._replace(steps=round(batches / job.workers)))[0]["loss"]
    table = "three workers"
    row = f"{job.steps} steps; killed: {killed} workers, {int(any(outage))} server"
    report(table, row, "held-out loss", loss, batches=batches)
    report(table, row, "above an undisturbed run", 100 * (loss / clean - 1), 3, at_least=False, unit="%", clean=clean)
    report(table, row, "longest pause, in periods", pause / period, 1, at_least=False, seconds=pause)


def measure_liar(netlab: str, steps: int, factor: float = -1.0) -> None:
    """Record the loss with one worker of five that reverses its updates."""
    job = Job(5, steps, width=128, layers=2)
    clean = train(netlab, job)[0]["loss"]
    table = "one liar of five" if factor == -1 else f"one liar of five, {-factor:g} times as loud"
    for name, target in (("multi_krum", 3), ("mean", None)):
        loss = train(netlab, job._replace(factor=factor, aggregator=name))[0]["loss"]
        more = {"at_least": False, "unit": "%", "loss": loss, "clean": clean}
        report(table, f"`{name}`", "loss above five honest ones", 100 * (loss / clean - 1), target, **more)


def measure_capacity(netlab: str, _: int) -> None:
    """Record the shortest round, beside the time that its bytes take on the server's link."""
    size = sum(each.numel() for each in Gpt().parameters())
    for workers in (2, 8):
        with start_machines(netlab, Job(workers, 5, computes=False)) as machines:
            machines.finish()
            ends = [each["clock_seconds"] for each in machines.read_rounds()]
        table = "7.3 million parameters, `int8`"
        row = f"{workers} workers"
        report(table, row, "shortest round", median(second - first for first, second in pairwise(ends)), unit="s")
        report(table, row, "its bytes at the link's rate", 2 * workers * size / LINK.bytes_per_second, unit="s")


PARTS = {
    "busy": measure_busy,
    "averaging": measure_averaging,
    "failures": measure_failures,
    "liar": measure_liar,
    "loud-liar": partial(measure_liar, factor=-10.0),
    "capacity": measure_capacity,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a tenth of the steps")
    parser.add_argument("--part", choices=PARTS, default="busy")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(Job(*json.loads(options.worker)))
    netlab = options.netlab or network.command()
    if not netlab:
        skip("slow links need root, iproute2 and the kernel's netem, or --netlab COMMAND")
    data = data_folder()
    if data is None or not (data / TEXT).exists():
        skip(f"needs {TEXT} in the folder that QUORATE_DATA names")
    PARTS[options.part](netlab, 100 if options.quick else 1000)


if __name__ == "__main__":
    run(main)
