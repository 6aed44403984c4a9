"""Final training loss with an adaptive averaging period (ADPSGD) and a constant one.

ADPSGD (`training/sync_periods/adaptive.py`) with its published constants (from memory: first period 4, a quarter of the
run to sample, 0.7 and 1.3) against a constant period with exactly as many averagings, spread evenly, 16 simulated
workers, three seeds. The learning rate falls to a tenth at a half and at three quarters of the run, as in the paper (80
and 120 of 160 epochs). For information, averaging every step, first seed. Networks and data are smaller than the
paper's: an 8-layer ResNet on the CIFAR-10 file of the data folder, 2NN on MNIST; with `--quick`, an MLP on digits. Loss
and accuracy are those of the averaged parameters at the end, the loss over all training samples.

Then the time: the same meetings on the simulator's clock, over averaging every step, at the ratios of communication to
computation that the paper's speed-ups imply for a period of 8 without overlap (its rival's; (1 + r) / (1 + r / 8)):
0.16 and 0.32 on its links of 100 Gbit/s, 0.56 and 1.26 at 10 Gbit/s. Published: 1.14 to 1.27, and 1.46 to 1.95.

These links are fitted to the published speed-ups, so the simulated ones agree by construction, and reproduce nothing.

Source: Jiang and Agrawal, arXiv 2007.06134. One torch thread a run, two runs at once.

Reading: Sixteen simulated workers make a short run, and the table shows the final training loss. Averaging in every
step has one seed, and the adaptive period the median of three. The adaptive period averages five or six times less
often, and ends with a higher loss.

The paper's claim is that it beats a constant period that averages equally often. The [table of
claims](#does-quorate-reproduce-published-results) has that comparison.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.core.cluster import Cluster
from quorate.core.node import Node
from quorate.core.prng import Rand
from quorate.engines import NullRecorder
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs.local_sgd import local_sgd
from quorate.tasks import Task
from quorate.tasks.cifar10 import cifar10
from quorate.tasks.digits import digits
from quorate.tasks.mnist import mnist
from quorate.tasks.partitions.iid import iid
from quorate.training.lr_schedules.steps import steps as decayed
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Period
from quorate.training.sync_periods.adaptive import Adaptive
from quorate.training.sync_periods.every import every
from quorate.training.training import Training

WORKERS = 16
TASKS: dict[str, Any] = {
    "cifar10": {"row": "CIFAR-10, ResNet of 8 layers", "steps": 400, "batch": 16, "lr": 0.1},
    "mnist": {"row": "MNIST, 2NN", "steps": 800, "batch": 16, "lr": 0.1},
    "digits": {"row": "digits, MLP", "steps": 400, "batch": 16, "lr": 0.1},
}
RATIOS = {"100 Gbit/s": ((0.16, 1.14), (0.32, 1.27)), "10 Gbit/s": ((0.56, 1.46), (1.26, 1.95))}


def task_of(name: str, data: Path | None) -> Task:
    if name == "digits":
        return digits()
    return cifar10(data=data, model="resnet") if name == "cifar10" else mnist(data=data)


class Trace(NullRecorder):
    """Keeps what rank 0 says of its period after each meeting: (step, period, variance)."""

    def __init__(self) -> None:
        self.lines: list[tuple[int, float, float]] = []

    def commit(self, rank: int, step: int, now: float, loss: float, shared: Any, own: Any, metrics: Any = None) -> None:
        last = shared["period"].get("last")
        if rank == 0 and metrics and int(last) == step:
            self.lines.append((step, metrics["period"], metrics["variance"]))


@dataclass(frozen=True)
class Run:
    """One training run, to be done in a process of its own."""

    task: str
    data: Path | None
    seed: int
    steps: int
    period: Period
    settings: Mapping[str, Any] = field(hash=False)

    def __call__(self) -> dict[str, Any]:
        torch.set_num_threads(1)
        training = Training(task_of(self.task, self.data), iid, WORKERS, Rand(self.seed))
        trace = Trace()
        program = partial(
            local_sgd,
            training=training,
            exchange=Exchange(),
            optimizer=Optimizer("sgd", {"lr": self.settings["lr"], "momentum": 0.9, "weight_decay": 5e-4}),
            period=self.period,
            steps=self.steps,
            batch=self.settings["batch"],
            learning_rate=partial(decayed, at=[self.steps // 2, self.steps * 3 // 4]),
        )
        parameters = Simulator(WORKERS, recorder=trace).run(program)[0]
        measures = training.evaluate(parameters)
        return {"loss": loss_of(training, parameters), "accuracy": measures["accuracy"], "trace": trace.lines}


@torch.no_grad()
def loss_of(training: Training, parameters: Tensor) -> float:
    """Return the mean loss over all training samples."""
    training.gradient.adopt(parameters)
    model = training.gradient.objective.model.eval()
    outputs = torch.cat([model(part) for part in training.train.x.split(1_000)])
    return float(training.task.loss(outputs, training.train.y))


def spread(step: int, *, meetings: int, steps: int) -> bool:
    """Meet so many times in so many steps, at equal distances, the last time at the end."""
    return step * meetings // steps > (step - 1) * meetings // steps


def seconds(meetings: Sequence[int], steps: int, ratio: float, variance: bool) -> float:
    """Return how long a run takes in which a step computes for a second and a meeting takes `ratio` seconds."""
    model = torch.zeros(100_000)
    rate = 2 * (WORKERS - 1) / WORKERS * model.numel() * 4 / ratio
    cluster = Cluster(seconds_per_sample=1.0, uplink=rate, downlink=rate, latency=0.0)
    met = set(meetings)

    async def program(node: Node) -> None:
        for step in range(1, steps + 1):
            await node.compute(lambda: None, samples=1)
            if step in met:
                await node.all_reduce(model)
                if variance:
                    await node.all_reduce(torch.zeros(1, dtype=torch.float64))

    simulator = Simulator(WORKERS, cluster)
    simulator.run(program)
    return simulator.clock


def compare(name: str, data: Path | None, pool: ProcessPoolExecutor) -> None:
    """Train with all periods, and record losses and times."""
    settings, seeds = TASKS[name], (0, 1, 2)
    steps = settings["steps"]
    planned = partial(Run, name, data, steps=steps, settings=settings)
    adaptive = [pool.submit(planned(seed=seed, period=Adaptive())) for seed in seeds]
    full = pool.submit(planned(seed=seeds[0], period=every))
    constant = []
    for seed, each in zip(seeds, adaptive, strict=True):
        period = partial(spread, meetings=len(each.result()["trace"]), steps=steps)
        constant.append(pool.submit(planned(seed=seed, period=period)))
    found = {
        "every step": [full.result()],
        "adaptive period": [each.result() for each in adaptive],
        "constant period": [each.result() for each in constant],
    }
    trace = found["adaptive period"][0]["trace"]
    for column, results in found.items():
        losses = [each["loss"] for each in results]
        figure(
            f"{name}, {column}: training loss, median of seeds",
            statistics.median(losses),
            losses=losses,
            accuracies=[each["accuracy"] for each in results],
            averagings=[len(each["trace"]) for each in found["adaptive period"]] if column != "every step" else steps,
            steps=steps,
            table="training loss",
            row=settings["row"],
            column=column,
        )
    pairs = zip(found["adaptive period"], found["constant period"], strict=True)
    ratios = [ours["loss"] / theirs["loss"] for ours, theirs in pairs]
    median = f"{name}: loss of ADPSGD over constant period, median of seeds"
    figure(median, statistics.median(ratios), 1.0, at_least=False, ratios=ratios, trace=trace)
    meetings = [step for step, _, _ in trace]
    for link, published in RATIOS.items():
        for ratio, theirs in published:
            gain = seconds(range(1, steps + 1), steps, ratio, False) / seconds(meetings, steps, ratio, True)
            figure(f"{name}, {link}, ratio {ratio}: speed-up over every step", gain, published=theirs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="the folder of data sets")
    parser.add_argument("--quick", action="store_true", help="an MLP on digits, which needs no data folder")
    parser.add_argument("--task", choices=sorted(TASKS), help="one only")
    options = parser.parse_args()
    names = ["digits"] if options.quick else [options.task] if options.task else ["cifar10", "mnist"]
    if options.data is None and names != ["digits"]:
        skip("CIFAR-10 and MNIST are needed: --data FOLDER")
    with ProcessPoolExecutor(2, mp_context=get_context("spawn")) as pool:
        for name in names:
            compare(name, options.data, pool)


if __name__ == "__main__":
    run(main)
