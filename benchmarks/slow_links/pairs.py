"""Training speed on two unequal machines, compared with the faster machine alone.

A small convolutional network learns MNIST (QUORATE_DATA names the folder) with batches of 128 samples, and Adam. The
second machine is 1 to 4 times as slow as the first, links have 10 Mbit/s to 1 Gbit/s. Compared are the program `auto`,
with its measurements, `local_sgd` that averages every 8 steps, torch's DistributedDataParallel, and the first machine
alone. The loss to reach is that of 320 steps that average every gradient, in the mean of three evaluations. `auto`
trains until then. Of the others, some steps are timed: DDP and one machine alone need as many, and a simulation says
how many `local_sgd` needs.

Each machine is a core, in a network namespace; a control group lets the second one compute for a part of the time.
Speeds are measured while both compute, as they share caches and memory. In every other pair, the second one is told
that a quarter of a batch fits into its memory. Needs root. On a machine that does nothing else, the full run takes
about 15 minutes, `--only auto` about 8, and `--quick` (one pair, few steps) less than one. `--slower` and `--mbit`
choose pairs. `--simulate` runs `auto` on the simulator's clock instead, which does not depend on this machine.

Reading: Two machines train a small CNN on MNIST until it reaches a fixed loss, over an emulated link. "1:2" means that
the second machine takes twice as long per sample as the first. A cell is the speed relative to the first machine alone,
so the second machine helps if it is above 1. The ideal is the sum of both machines' speeds.

Each cell is one run, and varies by about 15 %. Smaller differences may be chance.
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
from quorate.core.cluster import Cluster
from quorate.core.memory import keep_freed_memory
from quorate.core.prng import Rand
from quorate.core.trees import branch
from quorate.engines import NullRecorder
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs.auto import auto
from quorate.programs.auto_choice.ways import CHOICE, Way
from quorate.programs.local_sgd import local_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.runs.recorder import committed_parameters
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
MBIT = {name: round(link.bytes_per_second / 125e3) for name, link in LINKS.items()}
PAIRS = [(slower, name) for slower in SLOWER for name in LINKS]
SAMPLE_SECONDS = 400e-6  # of the first machine in a simulation, about as on the real one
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
    """Keeps the model of some steps, and when they were done; the loss is computed afterwards.

    Args:
        rank: the only one whose commits count; None for all.
    """

    def __init__(self, rank: int | None = None) -> None:
        self._rank = rank
        self.points: list[tuple[float, Tensor]] = []
        self.way = ""

    def commit(self, rank: int, step: int, now: float, loss: float, shared: Any, own: Any, metrics: Any = None) -> None:
        if self._rank not in (None, rank):
            return
        if CHOICE in shared:
            self.way = str(Way.from_state(branch(shared, CHOICE)))
        if step % EVERY == 0:
            parameters = committed_parameters(shared, own)
            assert parameters is not None
            self.points.append((now, parameters.clone()))

    def losses(self, made: Training, level: float = -inf) -> list[tuple[float, float]]:
        """Return (seconds, test loss) of the later half, in the mean of three points in a row, up to a loss."""
        later, losses, curve = self.points[len(self.points) // 2 :], list[float](), list[tuple[float, float]]()
        for number, (_, parameters) in enumerate(later):
            losses.append(evaluate(made.task, parameters))
            if number >= 2:
                curve.append((later[number - 1][0], mean(losses[-3:])))
                if curve[-1][1] <= level:
                    break
        return curve


@torch.no_grad()
def evaluate(of_task: Task, parameters: Tensor) -> float:
    """Return the test loss of parameters (d,); with channels last, pooling takes a fraction of the time."""
    model = network()
    nn.utils.vector_to_parameters(parameters, model.parameters())
    model.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    return float(of_task.loss(torch.cat([model(x) for x in of_task.test.x.split(100)]), of_task.test.y))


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


def limit_memory(made: Training, little: bool) -> None:
    """Tell the second machine that a quarter of a batch fits into its memory, or that it has enough."""
    made.memory = {1: 16 * made.layout.numel + BATCH / 4 * made._bytes_of_sample} if little else {}


def work(steps: int, level: float, only_auto: bool, numbers: Sequence[int]) -> None:
    """Be one of two machines, and print the curves and times of some pairs with the same link."""
    rank = int(os.environ["RANK"])
    os.sched_setaffinity(0, {rank % (os.cpu_count() or 1)})
    torch.set_num_threads(1)
    keep_freed_memory()
    shared_task = task()
    with group() as node:
        for number in numbers:
            made = Training(shared_task, iid, 2, Rand(0))
            limit_memory(made, rank == 1 and number % 2 == 1)
            if rank == 1:
                set_quota(PAIRS[number][0])
            for line in measure_pair(PrefixStore(str(number), node.store), made, rank, number, steps, level, only_auto):
                print(json.dumps({"pair": number, "rank": rank, **line}), flush=True)


def measure_pair(
    store: PrefixStore, made: Training, rank: int, number: int, steps: int, level: float, only_auto: bool
) -> Iterator[dict[str, Any]]:
    """Yield this machine's curve of `auto`, and its seconds of a step of the other ways to train."""
    slower, _ = PAIRS[number]
    common: dict[str, Any] = {"optimizer": ADAM, "steps": steps, "batch": BATCH // 2}
    single, curve = [alone_seconds(made, rank, slower)], Curve()
    own = ProcessNode(recorder=curve, store=PrefixStore("auto", store))
    with as_slow(rank, slower):
        dist.barrier()
        own.run(auto(own, made, Exchange(), **common))
    own.close()
    single.append(alone_seconds(made, rank, slower))
    yield {"name": "auto", "way": curve.way, "curve": curve.losses(made, level)}
    single.append(alone_seconds(made, rank, slower))
    yield {"name": "alone", "step": median(single)}
    if only_auto:
        return
    timed = Curve()
    own = ProcessNode(recorder=timed, store=PrefixStore("local_sgd", store))
    with as_slow(rank, slower):
        own.run(local_sgd(own, made, Exchange(), period=PERIOD, **{**common, "steps": 3 * EVERY}))
    own.close()
    (first, _), *_, (last, _) = timed.points
    yield {"name": "local_sgd", "step": (last - first) / (2 * EVERY)}
    model = DistributedDataParallel(network())  # which imports torch's compiler
    with as_slow(rank, slower):
        step = step_seconds(model, made, rank, BATCH // 2)
    yield {"name": "DDP", "step": step}


def simulate_pair(number: int, steps: int, level: float, shared_task: Task) -> list[dict[str, Any]]:
    """Return what two machines print of `auto`, from a simulation of them."""
    slower, name = PAIRS[number]
    rate, second = LINKS[name].bytes_per_second, {"ranks": [1], "seconds_per_sample": slower * SAMPLE_SECONDS}
    links = {"uplink": rate, "downlink": rate, "latency": LINKS[name].seconds / 2}
    cluster = Cluster.model_validate({"seconds_per_sample": SAMPLE_SECONDS, **links, "node": [second]})
    made, curve = Training(shared_task, iid, 2, Rand(0)), Curve(rank=0)
    limit_memory(made, number % 2 == 1)
    program = partial(auto, training=made, exchange=Exchange(), optimizer=ADAM, steps=steps, batch=BATCH // 2)
    Simulator(2, cluster, recorder=curve).run(program)
    lines = [{"pair": number, "name": "alone", "step": each * BATCH * SAMPLE_SECONDS} for each in (1.0, slower)]
    return [*lines, {"pair": number, "name": "auto", "way": curve.way, "curve": curve.losses(made, level)}]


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


def set_quota(slower: float) -> None:
    """Let the second machine compute for a part of the time only, while it is in its control group."""
    folder = group_of(1)
    if (folder / "cpu.max").exists():
        (folder / "cpu.max").write_text(f"{round(SLICE / slower)} {SLICE}")
    else:
        (folder / "cpu.cfs_period_us").write_text(str(SLICE))
        (folder / "cpu.cfs_quota_us").write_text(str(round(SLICE / slower)))


def run_pairs(numbers: Sequence[int], steps: int, level: float, only_auto: bool, netlab: str) -> list[dict[str, Any]]:
    """Return the lines of real pairs; those with the same link share their processes, which saves their start."""
    lines, folder = [], group_of(1)
    folder.mkdir(exist_ok=True)
    try:
        for name, link in LINKS.items():
            if chosen := [str(number) for number in numbers if PAIRS[number][1] == name]:
                words = [steps, level, only_auto, ",".join(chosen)]
                lines += run_lab(__file__, words, size=2, link=link, netlab=netlab, lab="qpairs")
    finally:
        time.sleep(0.2)  # until its processes have gone
        folder.rmdir()
    return lines


def parse_arguments() -> argparse.Namespace:
    """Return the options of the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", choices=["auto"], help="compare only this program with the first machine alone")
    parser.add_argument("--slower", nargs="+", type=float, choices=SLOWER, help="only pairs with these speed ratios")
    parser.add_argument("--mbit", nargs="+", type=int, choices=MBIT.values(), help="only pairs with these link rates")
    parser.add_argument("--simulate", action="store_true", help="run `auto` on simulated machines; needs no root")
    parser.add_argument("--worker", nargs=4, help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> None:
    options = parse_arguments()
    if data_folder() is None:
        skip("MNIST is needed: QUORATE_DATA=FOLDER")
    if options.worker:
        steps, loss, only, chosen = options.worker
        work(int(steps), float(loss), only == "True", [int(each) for each in chosen.split(",")])
        return
    netlab = None if options.simulate else command()
    if netlab is None and not options.simulate:
        skip("pairs of machines need root, iproute2 and the kernel's netem")
    steps, only_auto = 64 if options.quick else 320, bool(options.only or options.simulate)
    ratios = options.slower or ([2.0] if options.quick else SLOWER)
    rates = options.mbit or ([100] if options.quick else MBIT.values())
    numbers = [number for number, (slower, name) in enumerate(PAIRS) if slower in ratios and MBIT[name] in rates]
    level = simulated(synchronous_sgd, steps, load_balancing=True)[-1][1]
    needed: dict[str, float | None] = {}
    if not only_auto:
        needed = {"local_sgd": reached(simulated(local_sgd, 2 * steps, period=PERIOD), level), "DDP": steps}
        ratio = (needed["local_sgd"] or inf) / steps
        figure("steps that `local_sgd` needs over those of all others", ratio, loss=level)
    if netlab is None:
        shared_task, table = task(), "simulated speeds and link"
        printed = [line for number in numbers for line in simulate_pair(number, steps + 4 * EVERY, level, shared_task)]
    else:
        printed, table = (
            run_pairs(numbers, steps + 4 * EVERY, level, only_auto, netlab),
            "speed relative to one machine; rows: machine speeds and link",
        )
    shares, speedups = [], []
    for number in numbers:
        (slower, name), lines = PAIRS[number], [line for line in printed if line["pair"] == number]
        row = f"1:{slower:g}, {LINKS[name].label}"
        first, second = sorted(line["step"] for line in lines if line["name"] == "alone")
        single, best = steps * first, 1 + first / second
        for way in ("auto", *needed):
            of_way = [line for line in lines if line["name"] == way]
            if way == "auto":
                seconds = min((found for line in of_way if (found := reached(line["curve"], level))), default=None)
            else:
                seconds = needed[way] and needed[way] * of_way[0]["step"]
            text = "not reached" if seconds is None else ""
            speedup = None if seconds is None else single / seconds
            told = {"way": of_way[0]["way"], "step_alone": first} if way == "auto" else {}
            target = {"target": max(1.0, 0.9 * best)} if way == "auto" else {}
            figure(f"{row}, {way}: speed-up", speedup, **target, table=table, row=row, column=way, text=text, **told)
            if way == "auto":
                speedups.append(speedup or 0.0)
                shares.append(speedups[-1] / best)
        figure(f"{row}, both speeds added", best, table=table, row=row, column="ideal")
    low, middle, high = quartiles(shares)
    place = {"unit": "%", "table": f"all {len(shares)} pairs", "row": "speed of `auto` as a share of the ideal, median"}
    spread = {"quartiles": [round(100 * low), round(100 * high)], "least": 100 * min(shares)}
    figure("share of both speeds added that `auto` reaches", round(100 * middle), 90, **spread, **place)
    figure("least speed-up of `auto` over the faster machine alone", min(speedups), 1.0)


if __name__ == "__main__":
    run(main)
