"""The loss of `auto` beside that of `synchronous_sgd` after equally many steps, on simulated workers with slow links.

Three small models train for 600 steps with a complete schedule; QUORATE_DATA names the folder of their data. A step
computes for 0.3 s, and the round trip takes 20 ms. The links are scaled to each model: they carry as many bits for each
parameter as 100 Mbit/s do for the GPT of `second_machine`. Times are those of the simulator's clock.

Reading: Small models train for 600 steps, on links that carry 4 bits for each parameter while a step computes, as
100 Mbit/s do for a GPT of 7 million parameters. Losses are on held-out data, and means of the seeds. The speed counts
steps, and compares with one machine that computes all samples. `streaming_sgd` has `int2`, the fewest fragments that
the links carry, and the same learning rate.
"""

from __future__ import annotations

import argparse
from functools import partial
from statistics import mean
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.support.curves import Curve, simulate
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.second_machine_jobs import IMAGES, TEXT, WARM_UP, Gpt, load_images, split_rows
from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.exchange import Exchange
from quorate.programs.auto import auto
from quorate.programs.streaming_sgd import streaming_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

STEP_SECONDS = 0.3
BYTES_PER_PARAMETER = 12.5e6 / 7.3e6  # in a second
LENGTH = 32


class SmallGpt(Gpt):
    """A language model of bytes, with 80,000 parameters."""

    def __init__(self) -> None:
        super().__init__(width=48, layers=2, heads=2, length=LENGTH)

    def forward(self, rows: Tensor) -> Tensor:
        """Return the logits (n, 256, LENGTH)."""
        return self.predict(rows).transpose(1, 2)


def make_cnn() -> nn.Module:
    """Return three convolutions with batch normalisation, for images of 16 x 16 pixels."""
    layers = []
    for before, after, stride in ((3, 16, 1), (16, 32, 2), (32, 64, 2)):
        layers += [nn.Conv2d(before, after, 3, stride, 1, bias=False), nn.BatchNorm2d(after), nn.ReLU()]
    return nn.Sequential(*layers, nn.AvgPool2d(2), nn.Flatten(), nn.Linear(256, 10))


def make_mlp() -> nn.Module:
    """Return two hidden layers, for images of 16 x 16 pixels."""
    return nn.Sequential(nn.Flatten(), nn.Linear(768, 96), nn.ReLU(), nn.Linear(96, 96), nn.ReLU(), nn.Linear(96, 10))


def load_cases() -> dict[str, tuple[Task, Optimizer, int]]:
    """Return each task with its optimizer and a worker's batch size."""
    rows = split_rows(torch.tensor(list((data_folder() / TEXT).read_bytes())), LENGTH + 1, 40)
    texts = [Data(each[:, :-1], each[:, 1:]) for each in rows]
    images = [Data(functional.avg_pool2d(x, 2), y) for x, y in load_images()]
    loss = functional.cross_entropy
    return {
        "GPT, Adam": (Task(SmallGpt, loss, *texts), Optimizer("adam", {"lr": 3e-3, "betas": (0.9, 0.95)}), 4),
        "CNN, SGD": (Task(make_cnn, loss, *images), Optimizer("sgd", {"lr": 0.05, "momentum": 0.9}), 8),
        "MLP, Adam": (Task(make_mlp, loss, *images), Optimizer("adam", {"lr": 1e-3}), 4),
    }


def train(program: Any, training: Training, optimizer: Optimizer, batch: int, steps: int, **more: Any) -> Curve:
    """Simulate a program, and evaluate its last model."""
    rate = BYTES_PER_PARAMETER * training.layout.numel
    cluster = Cluster(seconds_per_sample=STEP_SECONDS / batch, uplink=rate, downlink=rate, latency=0.005)

    def schedule(step: int, _: int) -> float:
        return min((step + 1) / WARM_UP, 1 - step / steps)

    program = partial(program, optimizer=optimizer, steps=steps, batch=batch, learning_rate=schedule)
    return simulate(program, training, cluster, steps, **more)


def report(row: str, column: str, value: float, target: float | None = None, **more: Any) -> None:
    """Record a cell of the table."""
    figure(f"{row}: {column}", value, target, at_least=False, table="model", row=row, column=column, **more)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="40 steps")
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--seeds", type=int, default=1)
    options = parser.parse_args()
    data = data_folder()
    if data is None or not all((data / each).exists() for each in (TEXT, IMAGES)):
        skip(f"needs {TEXT} and {IMAGES} in the folder that QUORATE_DATA names")
    torch.set_num_threads(1)
    steps = 40 if options.quick else 600
    size = options.workers
    programs = {
        "synchronous_sgd": partial(train, synchronous_sgd),
        "auto": partial(train, auto),
        "streaming_sgd": partial(train, partial(streaming_sgd, fragments=(size + 1) // 2), exchange=Exchange(Int2())),
    }
    for name, (task, optimizer, batch) in load_cases().items():
        row = f"{name}, {size} workers"
        trainings = [Training(task, iid, size, Rand(seed)) for seed in range(options.seeds)]
        exact = None
        for program, start in programs.items():
            curves = [start(each, optimizer, batch, steps) for each in trainings]
            loss = mean(each.points[-1][1]["test_loss"] for each in curves)
            speed = steps * size * STEP_SECONDS / mean(each.points[-1][0] for each in curves)
            if exact is None:
                exact = loss
                report(row, f"loss of `{program}`", loss)
            else:
                target = 2 if program == "auto" else None
                report(row, f"more with `{program}`", 100 * (loss / exact - 1), target, unit="%", ways=curves[0].ways)
            report(row, f"speed of `{program}`", speed)


if __name__ == "__main__":
    run(main)
