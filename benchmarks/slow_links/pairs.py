"""Is a second machine always worth it? The time to a fixed loss, with 20 pairs of machines.

A small convolutional network learns MNIST (QUORATE_DATA names the folder) with batches of 128 samples, and Adam. The
second machine is 1 to 4 times as slow as the first, links have 10 Mbit/s to 1 Gbit/s. Compared are the program `auto`,
with its measurements, `local_sgd` that averages every 8 steps, torch's DistributedDataParallel, and the first machine
alone. The loss to reach is that of 320 steps that average every gradient, in the mean of three evaluations. `auto`
trains until then. Of the others, some steps are timed: DDP and one machine alone need as many, and a simulation says
how many `local_sgd` needs.

Each machine is a core, in a network namespace; a control group lets the second one compute for a part of the time.
Speeds are measured while both compute, as they share caches and memory. In every other pair, the second one is told
that a quarter of a batch fits into its memory. Needs root. The full run takes 20 minutes, `--quick` (one pair, few
steps) less than one, on a machine that does nothing else.

Reading: `auto` is timed from its first measurement on.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from math import inf
from pathlib import Path
from statistics import mean, median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.distributed_c10d import PrefixStore
from torch.nn.parallel import DistributedDataParallel

from benchmarks.support.figures import data_folder, figure, quartiles, run, skip
from benchmarks.support.labs import Link
from benchmarks.support.labs import run as run_lab
from benchmarks.support.network import command
from quorate.core.memory import keep_freed_memory
from quorate.core.prng import Rand
from quorate.core.trees import branch
from quorate.engines import NullRecorder
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs._ways import Way
from quorate.programs.auto import CHOICE, auto
from quorate.programs.local_sgd import local_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.runs.recorder import parameters_of
from quorate.tasks import Data, Task
from quorate.tasks.mnist import mnist
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from quorate.training.training import Training

SLOWER = (1.0, 1.5, 2.0, 4.0)
LINKS = {
    "10 Mbit/s": Link("10mbit", "10ms", 1.25e6, 10e-3, "10 Mbit/s, 10 ms"),
    "30 Mbit/s": Link("30mbit", "10ms", 3.75e6, 10e-3, "30 Mbit/s, 10 ms"),
    "100 Mbit/s": Link("100mbit", "2ms", 12.5e6, 2e-3, "100 Mbit/s, 2 ms"),
    "300 Mbit/s": Link("300mbit", "1ms", 37.5e6, 1e-3, "300 Mbit/s, 1 ms"),
    "1 Gbit/s": Link("1gbit", "100us", 125e6, 1e-4, "1 Gbit/s, 0.1 ms"),
}
BATCH, EVERY, TIMED = 128, 16, 16  # samples of all machines together; steps between evaluations; of DDP that are timed
ADAM = Optimizer("adam", {"lr": 1e-3})
GROUPS = (Path("/sys/fs/cgroup/cpu"), Path("/sys/fs/cgroup"))  # of versions 1 and 2
SLICE = 10_000  # microseconds of which a slow machine computes for a part
PERIOD = partial(every, tau=8)


def network() -> nn.Module:
    """Build (n, 1, 28, 28) -> (n, 10), of 29,000 parameters."""
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(32 * 49, 10)),
    )


def task() -> Task:
    """Return the task, with 2000 test samples."""
    found = mnist(data=data_folder(), model="cnn")
    return Task(network, found.loss, found.train, Data(found.test.x[:2000], found.test.y[:2000]))


class Curve(NullRecorder):
    """Keeps the model of some steps, and when they were done; the loss is computed afterwards."""

    def __init__(self) -> None:
        self.points: list[tuple[float, Tensor]] = []
        self.way = ""

    def commit(self, rank: int, step: int, now: float, loss: float, shared: Any, own: Any, metrics: Any = None) -> None:
        if CHOICE in shared:
            self.way = str(Way.of(branch(shared, CHOICE)))
        if step % EVERY == 0:
            parameters = parameters_of(shared, own)
            assert parameters is not None
            self.points.append((now, parameters.clone()))

    def losses(self, made: Training) -> list[tuple[float, float]]:
        """Return (seconds, test loss) of the later half, in the mean of three points in a row."""
        later = self.points[len(self.points) // 2 :]
        found = [(now, made.evaluate(parameters)["test_loss"]) for now, parameters in later]
        losses = [loss for _, loss in found]
        return [(now, mean(losses[number : number + 3])) for number, (now, _) in enumerate(found[1:-1])]


def reached(curve: Sequence[tuple[float, float]], level: float) -> float | None:
    """Return when a loss was reached, between two evaluations in proportion; None if it was not."""
    before = curve[0]
    for now, loss in curve:
        if loss <= level:
            return before[0] + (now - before[0]) * min(1.0, (before[1] - level) / max(before[1] - loss, 1e-9))
        before = now, loss
    return None


def simulated(program: Callable[..., Any], steps: int, **settings: Any) -> list[tuple[float, float]]:
    """Return the curve of two workers of a simulation, whose time is the number of steps."""
    made, curve = Training(task(), iid, 2, Rand(0)), Curve()
    common = {"training": made, "exchange": Exchange(), "optimizer": ADAM, "batch": BATCH // 2}
    Simulator(2, recorder=curve).run(partial(program, steps=steps + EVERY, **common, **settings))
    curve.points = [(EVERY * (1.0 + number), point) for number, (_, point) in enumerate(curve.points[::2])]
    return curve.losses(made)


def step_seconds(model: nn.Module, made: Training, rank: int, batch: int) -> float:
    """Return the seconds of a step of a plain loop, in the mean."""
    optimizer, began = torch.optim.Adam(model.parameters(), lr=1e-3), 0.0
    for step in range(TIMED + 2):
        if step == 2:
            began = time.perf_counter()
        x, y = made.task.train.take(made.batch(rank, step, batch).indices, made.rand)
        optimizer.zero_grad()
        made.task.loss(model(x), y).backward()
        optimizer.step()
    return (time.perf_counter() - began) / TIMED


def alone_seconds(made: Training, rank: int, slower: float) -> float:
    """Return the seconds of a step of this machine alone, while the other one computes as well."""
    with as_slow(rank, slower):
        dist.barrier()
        taken = step_seconds(network(), made, rank, BATCH if rank == 0 else max(1, round(BATCH / slower)))
        dist.barrier()
    return taken if rank == 0 else taken * BATCH / max(1, round(BATCH / slower))


def work(steps: int, slower: float, little: bool) -> None:
    """Be one of two machines, and print the curves of all ways to train."""
    rank = int(os.environ["RANK"])
    os.sched_setaffinity(0, {rank % (os.cpu_count() or 1)})
    torch.set_num_threads(1)
    keep_freed_memory()
    made = Training(task(), iid, 2, Rand(0))
    if rank == 1 and little:
        made.memory[1] = 16 * made.layout.numel + BATCH / 4 * made._bytes_of_sample
    common: dict[str, Any] = {"optimizer": ADAM, "steps": steps, "batch": BATCH // 2}
    with group() as node:
        single, curve = [alone_seconds(made, rank, slower)], Curve()
        own = ProcessNode(recorder=curve, store=PrefixStore("auto", node.store))
        with as_slow(rank, slower):
            dist.barrier()
            own.run(auto(own, made, Exchange(), **common))
        own.close()
        single.append(alone_seconds(made, rank, slower))
        print(json.dumps({"name": "auto", "rank": rank, "way": curve.way, "curve": curve.losses(made)}), flush=True)
        timed = Curve()
        own = ProcessNode(recorder=timed, store=PrefixStore("local_sgd", node.store))
        with as_slow(rank, slower):
            own.run(local_sgd(own, made, Exchange(), period=PERIOD, **{**common, "steps": 3 * EVERY}))
        own.close()
        (first, _), *_, (last, _) = timed.points
        print(json.dumps({"name": "local_sgd", "rank": rank, "step": (last - first) / (2 * EVERY)}), flush=True)
        single.append(alone_seconds(made, rank, slower))
        model = DistributedDataParallel(network())  # which imports torch's compiler
        with as_slow(rank, slower):
            step = step_seconds(model, made, rank, BATCH // 2)
        print(json.dumps({"name": "DDP", "rank": rank, "step": step}), flush=True)
        print(json.dumps({"name": "alone", "rank": rank, "step": median(single)}), flush=True)


def group_of(rank: int) -> Path:
    """Return the control group of a machine."""
    return next(each for each in GROUPS if (each / "cgroup.procs").exists()) / f"quorate-pairs-{rank}"


@contextmanager
def as_slow(rank: int, slower: float) -> Iterator[None]:
    """Have this process compute as slowly as its machine, while it trains."""
    folder = group_of(1)
    if rank == 1 and slower > 1:
        (folder / "cgroup.procs").write_text(str(os.getpid()))
    yield
    if rank == 1 and slower > 1:
        (folder.parent / "cgroup.procs").write_text(str(os.getpid()))


@contextmanager
def slowed(slower: float) -> Iterator[None]:
    """Let the second machine compute for a part of the time only."""
    folder = group_of(1)
    folder.mkdir(exist_ok=True)
    try:
        if (folder / "cpu.max").exists():
            (folder / "cpu.max").write_text(f"{round(SLICE / slower)} {SLICE}")
        else:
            (folder / "cpu.cfs_period_us").write_text(str(SLICE))
            (folder / "cpu.cfs_quota_us").write_text(str(round(SLICE / slower)))
        yield
    finally:
        time.sleep(0.2)  # until its processes have gone
        folder.rmdir()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--worker", nargs=3, metavar=("STEPS", "SLOWER", "LITTLE"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if data_folder() is None:
        skip("MNIST is needed: QUORATE_DATA=FOLDER")
    if options.worker:
        steps, slower, little = options.worker
        work(int(steps), float(slower), little == "True")
        return
    netlab = command()
    if netlab is None:
        skip("pairs of machines need root, iproute2 and the kernel's netem")
    steps = 64 if options.quick else 320
    pairs = [(slower, name) for slower in SLOWER for name in LINKS]
    if options.quick:
        pairs = [(2.0, "100 Mbit/s")]
    level = simulated(synchronous_sgd, steps, load_balancing=True)[-1][1]
    needed = {"DDP": steps, "local_sgd": reached(simulated(local_sgd, 2 * steps, period=PERIOD), level)}
    figure("steps that `local_sgd` needs over those of all others", (needed["local_sgd"] or inf) / steps, loss=level)
    shares = []
    for number, (slower, name) in enumerate(pairs):
        with slowed(slower):
            words = [steps + 4 * EVERY, slower, number % 2 == 1]
            lines = run_lab(__file__, words, size=2, link=LINKS[name], netlab=netlab, lab="qpairs")
        row, table = f"1:{slower:g}, {LINKS[name].label}", "speeds and link"
        first, second = sorted(line["step"] for line in lines if line["name"] == "alone")
        single, best = steps * first, 1 + first / second
        for way in ("auto", "local_sgd", "DDP"):
            of_way = [line for line in lines if line["name"] == way]
            if way == "auto":
                seconds = min((found for line in of_way if (found := reached(line["curve"], level))), default=None)
            else:
                seconds = needed[way] and needed[way] * of_way[0]["step"]
            text = "not reached" if seconds is None else ""
            speedup = None if seconds is None else single / seconds
            told = {"way": of_way[0]["way"]} if way == "auto" else {}
            target = {"target": max(1.0, 0.9 * best)} if way == "auto" else {}
            figure(f"{row}, {way}: speed-up", speedup, **target, table=table, row=row, column=way, text=text, **told)
            if way == "auto":
                shares.append((speedup or 0.0) / best)
        figure(f"{row}, both speeds added", best, table=table, row=row, column="both added")
    low, middle, high = quartiles(shares) if len(shares) > 1 else (shares * 3)
    figure("share of both speeds added that `auto` reaches", middle, 0.9, quartiles=[low, high], least=min(shares))


if __name__ == "__main__":
    run(main)
