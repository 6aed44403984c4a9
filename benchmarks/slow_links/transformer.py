"""Time for a transformer to reach a fixed loss at 100 Mbit/s, with `auto` and with DDP.

Two real processes, one thread each, train a GPT of 10.8 million parameters (6 layers of width 384) on the bytes of Tiny
Shakespeare (QUORATE_DATA names the folder). Each takes 4 sequences of 64 tokens in a step. The optimizer is Adam with a
warm-up of 10 steps, and with the learning rate at which DDP learns fastest of those that were tried: 0.00025, 0.0005
and 0.001. All contenders begin with the same parameters.

The loss to reach is the held-out loss of torch's DistributedDataParallel after 64 steps. Losses are means of three
evaluations that are 4 steps apart, which are computed after the training. During local steps, the last average that has
arrived is evaluated. The time of `auto` includes its measurements of machines and links. That of DDP begins after its
broadcast of the initial parameters. `auto` also runs on loopback. The full run takes about 7 minutes on two idle cores.
`--quick` has a small model and few steps.

Reading: Two workers train a GPT of 10.8 million parameters until the held-out loss that DDP has after 64 steps. `auto`
chooses codec and averaging period from measurements, which its time includes. Loopback shows its time without a slow
link. The run is short, so the loss is far from the best that the model can reach. The speed-up shrinks with larger
batches, which compute longer per step.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import mean
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.distributed_c10d import PrefixStore

from benchmarks.support import labs
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.network import command
from quorate.core.memory import keep_freed_memory
from quorate.core.prng import Rand
from quorate.core.trees import branch, leaf
from quorate.engines import NullRecorder
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.exchange.exchange import Exchange
from quorate.programs._auto.ways import CHOICE, Way
from quorate.programs.auto import auto
from quorate.tasks import Data
from quorate.tasks.language_model import language_model
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

TEXT, NETWORK, TABLE = "shakespeare/tiny_shakespeare.txt", "100mbit/1ms", "a transformer on two machines"
LENGTH, HELD_OUT = 64, 32  # tokens of a sequence; held-out sequences
LR, WARM_UP, EVERY = 2.5e-4, 10, 4  # the last two in steps
MORE_STEPS = 1.5  # how many times as many steps as DDP `auto` may take


class Size(NamedTuple):
    """The model, and the steps after which DDP has the loss to reach."""

    layers: int
    width: int
    steps: int


SIZES = {"full": Size(6, 384, 64), "quick": Size(2, 96, 24)}


class Snapshot(NamedTuple):
    """The parameters (d,) after a step, and the seconds since the start."""

    step: int
    seconds: float
    parameters: Tensor


class Snapshots(NullRecorder):
    """Keeps the parameters of `auto` from a step on, if this rank is the first one that trains, and its choices."""

    def __init__(self, first_step: int) -> None:
        self._first_step, self._began = first_step, time.perf_counter()
        self.snapshots, self.ways = list[Snapshot](), dict[int, str]()

    def commit(self, rank: int, step: int, now: float, loss: float, shared: Any, own: Any, metrics: Any = None) -> None:
        way, seconds = Way.from_state(branch(shared, CHOICE)), time.perf_counter() - self._began
        if [str(way)] != list(self.ways.values())[-1:]:
            self.ways[step] = str(way)
        if step >= self._first_step and step % EVERY == 0 and rank == way.members(2)[0]:
            parameters = leaf(shared, "average") if "average" in shared else leaf(own, "parameters")
            self.snapshots.append(Snapshot(step, seconds, parameters.clone()))


def build_training(size: Size) -> Training:
    """Return the task for two workers, with held-out sequences from all over the end of the text."""
    task = language_model(file=TEXT, data=data_folder(), length=LENGTH, layers=size.layers, width=size.width, heads=6)
    chosen = torch.arange(HELD_OUT) * (len(task.test) // HELD_OUT)
    return Training(replace(task, test=Data(task.test.x[chosen], task.test.y[chosen])), iid, 2, Rand(0))


def warm_up(step: int, size: int = 2) -> float:
    """Return the factor of the learning rate."""
    return min(1.0, (step + 1) / WARM_UP)


def train_ddp(training: Training, steps: int, batch: int) -> list[Snapshot]:
    """Train by a plain loop, on the batches of `auto`; return the snapshots around the given step."""
    rank, model, snapshots = dist.get_rank(), training.task.model(), []
    nn.utils.vector_to_parameters(training.initial().clone(), model.parameters())
    wrapped = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = torch.optim.Adam(model.parameters(), LR, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, warm_up)
    dist.barrier()
    began = time.perf_counter()
    for step in range(1, steps + EVERY + 1):
        samples = training.divided_batch(rank, step - 1, [batch, batch], [2 * batch * (step - 1)])
        x, y = training.train.take(samples.indices, training.rand)
        optimizer.zero_grad()
        training.task.loss(wrapped(x), y).backward()
        optimizer.step()
        schedule.step()
        if rank == 0 and step >= steps - EVERY and step % EVERY == 0:
            parameters = nn.utils.parameters_to_vector(model.parameters()).detach()
            snapshots.append(Snapshot(step, time.perf_counter() - began, parameters))
    return snapshots


def work(name: str, size: Size, batch: int) -> None:
    """Train as one of two ranks, and print the held-out losses of this rank's snapshots."""
    torch.set_num_threads(1)
    keep_freed_memory()
    training, ways = build_training(size), {}
    optimizer = Optimizer("adam", {"lr": LR})
    optimizer.build([nn.Parameter(torch.zeros(1))])  # the first optimizer of a process imports torch's compiler
    with group() as node:
        if name == "DDP":
            snapshots = train_ddp(training, size.steps, batch)
        else:
            dist.barrier()
            recorder, steps = Snapshots(size.steps // 2), round(MORE_STEPS * size.steps)
            own = ProcessNode(recorder=recorder, store=PrefixStore("auto", node.store))
            own.run(
                auto(own, training, Exchange(), optimizer=optimizer, steps=steps, batch=batch, learning_rate=warm_up)
            )
            own.close()
            snapshots, ways = recorder.snapshots, recorder.ways
    task = training.task
    assert task.guess is not None
    found = {
        "curve": [(each.step, each.seconds, training.evaluate(each.parameters)["test_loss"]) for each in snapshots],
        "ways": ways,
        "unigram": float(task.loss(task.guess(task.test.x), task.test.y)),
        "parameters": training.layout.numel,
    }
    print(json.dumps(found), flush=True)


def smooth(curve: Sequence[Sequence[float]]) -> list[tuple[float, float, float]]:
    """Return (step, seconds, loss) with the mean loss of each point and its two neighbours."""
    triples = zip(curve, curve[1:], curve[2:], strict=False)
    return [(middle[0], middle[1], mean([before[2], middle[2], after[2]])) for before, middle, after in triples]


def find_crossing(curve: Sequence[tuple[float, float, float]], level: float) -> tuple[float, float] | None:
    """Return the step and the seconds at which a loss is first reached, interpolated; None if it is not reached."""
    if curve[0][2] <= level:
        return curve[0][:2]
    for before, after in pairwise(curve):
        if after[2] <= level:
            share = (before[2] - level) / (before[2] - after[2])
            return before[0] + share * (after[0] - before[0]), before[1] + share * (after[1] - before[1])
    return None


def measure(name: str, network: str, options: argparse.Namespace) -> dict[str, Any]:
    """Run a contender on a network, and return what the ranks print, with one smoothed curve."""
    words = [name, "quick" if options.quick else "full", options.batch]
    where = {"link": labs.NETWORKS[network], "netlab": options.netlab, "lab": f"qgpt{os.getpid() % 1000}"}
    lines = labs.run(__file__, words, size=2, timeout=1800, **where)
    return {**lines[0], "curve": smooth(sorted(point for line in lines for point in line["curve"]))}


def report_time(name: str, network: str, found: dict[str, Any], level: float) -> float | None:
    """Record and return a contender's seconds to a loss; None if it does not reach it."""
    step, seconds = find_crossing(found["curve"], level) or (None, None)
    text = "not reached" if seconds is None else f"{seconds:.1f} s, {step:.0f} steps"
    place = {"table": TABLE, "row": name, "column": labs.label(network), "text": text}
    figure(f"seconds to the loss, {name}, {network}", seconds, **place, curve=found["curve"], ways=found["ways"])
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a small model and few steps")
    parser.add_argument("--batch", type=int, default=4, help="sequences of each worker in a step")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        name, size, batch = options.worker
        work(name, SIZES[size], int(batch))
        return
    options.netlab = options.netlab or command()
    if not options.netlab:
        skip("slow links need root, iproute2 and the kernel's netem, or --netlab COMMAND")
    if (data := data_folder()) is None or not (data / TEXT).exists():
        skip(f"needs {TEXT} in the folder that QUORATE_DATA names")
    contenders = [("auto", NETWORK), ("DDP", NETWORK), ("auto", "loopback")]
    runs = {contender: measure(*contender, options) for contender in contenders}
    ddp = runs["DDP", NETWORK]
    level = ddp["curve"][0][2]
    figure("held-out loss to reach", level, unigram_loss=ddp["unigram"], parameters=ddp["parameters"])
    seconds = {contender: report_time(*contender, found, level) for contender, found in runs.items()}
    ours, theirs, loopback = seconds["auto", NETWORK], seconds["DDP", NETWORK], seconds["auto", "loopback"]
    figure("times sooner than DDP", theirs / ours if ours and theirs else None, 8.0, unit="x")
    figure("time over that on loopback", ours / loopback if ours and loopback else None, 1.1, at_least=False, unit="x")


if __name__ == "__main__":
    run(main)
