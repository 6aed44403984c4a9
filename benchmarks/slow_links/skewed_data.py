"""Accuracy and speed-up of `auto` over `synchronous_sgd` when workers have different data.

Five simulated workers train with batches of 32 samples each, on data that are divided at random (IID), by
Dirichlet(0.1), or into two shards of sorted labels for each worker. Links have 10 or 100 Mbit/s and a latency of 10 ms,
and a sample takes 100 microseconds. A network with one hidden layer of 64 learns MNIST (10,000 test samples;
QUORATE_DATA names the folder) and scikit-learn's digits (359 test samples) with SGD. Both programs make 320 steps on
MNIST, and 192 on digits. Times are those of the simulator's clock, so they don't depend on this machine. The full run
takes about three minutes, `--quick` (digits, one setting, one seed) some seconds.

Reading: `auto` chooses codec and averaging period from measurements; `synchronous_sgd` averages uncompressed gradients
in every step. Rows give the links' bandwidth, and how the data are divided among five workers that train an MLP: at
random (IID), or so that each has only a few classes (drawn by Dirichlet(0.1), or two shards of the data sorted by
label). Points are percentage points of test accuracy. The speed-up compares the simulated time that each needs to come
within 1 point of the final accuracy of `synchronous_sgd`; that of `auto` includes its measurements. Figures are means
of three seeds, or the worst of them.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import inf
from statistics import mean
from typing import Any

from torch import nn

from benchmarks.support.curves import Curve, simulate
from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.programs.auto import auto
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks import Task
from quorate.tasks.digits import digits
from quorate.tasks.mnist import mnist
from quorate.tasks.partitions.dirichlet import dirichlet
from quorate.tasks.partitions.iid import iid
from quorate.tasks.partitions.shards import shards
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

WORKERS, BATCH, EVERY = 5, 32, 16  # the last: steps between two evaluations
PARTITIONS: dict[str, Any] = {
    "IID": iid,
    "Dirichlet(0.1)": partial(dirichlet, alpha=0.1),
    "two shards": partial(shards, per_worker=2),
}
LINKS = {"10 Mbit/s": 1.25e6, "100 Mbit/s": 12.5e6}
SGD = Optimizer("sgd", {"lr": 0.2})


def small_mnist() -> Task:
    """Return MNIST with a network of 51,000 parameters."""
    task = mnist(data=data_folder())
    return replace(task, model=lambda: nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10)))


def train(program: Callable[..., Any], training: Training, rate: float, steps: int) -> Curve:
    """Return the curve of a program on links of a rate, in bytes per second."""
    cluster = Cluster(seconds_per_sample=100e-6, uplink=rate, downlink=rate, latency=10e-3)
    return simulate(partial(program, optimizer=SGD, steps=steps, batch=BATCH), training, cluster, EVERY)


def seconds_to(curve: Curve, accuracy: float) -> float:
    """Return the time of the first evaluation that reaches an accuracy; infinity if none does."""
    return next((seconds for seconds, values in curve.points if values["accuracy"] >= accuracy), inf)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    quick = parser.parse_args().quick
    if not quick and data_folder() is None:
        skip("MNIST is needed: QUORATE_DATA=FOLDER")
    tasks = {"digits": (digits(), 192)} | ({} if quick else {"MNIST": (small_mnist(), 320)})
    settings = [(partition, link) for partition in PARTITIONS for link in LINKS]
    for name, (task, steps) in tasks.items():
        for partition, link in [("two shards", "10 Mbit/s")] if quick else settings:
            exact, differences, speedups, ways = [], [], [], []
            for seed in range(1 if quick else 3):
                training = Training(task, PARTITIONS[partition], WORKERS, Rand(seed))
                baseline, chosen = (train(each, training, LINKS[link], steps) for each in (synchronous_sgd, auto))
                exact.append(baseline.points[-1][1]["accuracy"])
                differences.append(100 * (chosen.points[-1][1]["accuracy"] - exact[-1]))
                speedups.append(seconds_to(baseline, exact[-1] - 0.01) / seconds_to(chosen, exact[-1] - 0.01))
                ways.append(chosen.ways[-1][1])
            row = f"{partition}, {link}"
            cell: Any = partial(_cell, f"{name}, {row}", table=name, row=row)
            cell("accuracy of `synchronous_sgd`", 100 * mean(exact), unit="%")
            cell("accuracy gain of `auto`, points", mean(differences), seeds=differences, last_ways=ways)
            cell("gain in the worst seed", min(differences), target=-1.0)
            cell("speed-up of `auto`", mean(speedups), seeds=speedups)
            cell("speed-up in the worst seed", min(speedups), target=1.0)


def _cell(name: str, column: str, value: float, **more: Any) -> None:
    figure(f"{name}: {column}", value, column=column, **more)


if __name__ == "__main__":
    run(main)
