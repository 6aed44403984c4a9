"""Distance of distributed gradient descent from centralised descent on convex problems.

A support vector machine, logistic regression and k-means in float64, by 50 full gradients (20 on the data set a9a): 2,
5 and 16 simulated workers with shards of unequal size, weighted by it, against a plain loop over the pooled data.
Measured is the largest difference of a parameter, over all workers. The figures hardly depend on the machine. `--quick`
leaves out a9a, as does a folder without `libsvm/`.

Reading: Rows are training programs, columns models, and a9a is a public data set of LIBSVM. Each cell is the largest
absolute difference of any parameter from a plain loop over the pooled data. Synchronous training agrees up to rounding.
Local SGD does not, because the workers' shards differ.
"""

from __future__ import annotations

import argparse
import json
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from benchmarks.support.figures import data_folder, figure, run
from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs.local_sgd import local_sgd
from quorate.programs.parameter_server import parameter_server
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks import Task
from quorate.tasks.k_means import k_means
from quorate.tasks.logistic_regression import logistic_regression
from quorate.tasks.partitions.by_size import by_size
from quorate.tasks.svm import svm
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from quorate.training.training import Training

WORKERS, STEPS, STEPS_ON_FILES = (2, 5, 16), 50, 20
TASKS: dict[str, tuple[Any, float]] = {
    "SVM": (svm, 0.1),
    "logistic regression": (logistic_regression, 0.5),
    "k-means": (k_means, 0.2),
}
"""Each with its learning rate."""
PROGRAMS: dict[str, tuple[Any, dict[str, Any], float | None]] = {
    "synchronous SGD": (synchronous_sgd, {}, 1e-9),
    "parameter server": (parameter_server, {}, 1e-9),
    "local SGD, period 10": (local_sgd, {"period": partial(every, tau=10)}, None),
}
"""Each with its settings, and what is asked of its difference."""


def descend(task: Task, lr: float, steps: int) -> Tensor:
    """Return the parameters (d,) after plain gradient descent on the pooled data."""
    model = task.model()
    for _ in range(steps):
        parameters = list(model.parameters())
        loss = task.loss(model(task.train.x), task.train.y) + task.l2 / 2 * sum(
            each.square().sum() for each in parameters
        )
        for parameter, slope in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
            parameter.data -= lr * slope
    return torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])


def difference(program: Any, settings: dict[str, Any], task: Task, lr: float, steps: int) -> float:
    """Return the largest difference of a worker's parameters from those of centralised descent."""
    central, largest = descend(task, lr, steps), 0.0
    for size in WORKERS:
        bound = partial(
            program,
            training=Training(task, by_size, size, Rand(0)),
            exchange=Exchange(),
            optimizer=Optimizer("sgd", {"lr": lr}),
            steps=steps,
            batch="full",
            **settings,
        )
        ends = Simulator(size, Cluster()).run(bound)
        largest = max(largest, *(float((end - central).abs().max()) for end in ends))
    return largest


def on_a9a(make: Any, data: Path) -> Task:
    """Return a task on the data set a9a."""
    task: Task = make(data=data, clusters=2) if make is k_means else make(data=data)
    return task


def main() -> None:
    """Compare all programs on all tasks."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    quick = parser.parse_args().quick
    torch.set_num_threads(1)
    for name, (program, settings, asked) in PROGRAMS.items():
        for title, (make, lr) in TASKS.items():
            found = difference(program, settings, make(file="generated", features=20, samples=400), lr, STEPS)
            place = {"table": "generated data", "row": name, "column": title}
            figure(f"{name}, {title}: largest difference", found, asked, at_least=False, **place)
    data = data_folder()
    if quick:
        return
    if data is None or not (data / "libsvm").is_dir():
        print(json.dumps({"skipped": "a9a: QUORATE_DATA names no folder with libsvm/"}))
        return
    for title, (make, lr) in TASKS.items():
        found = difference(synchronous_sgd, {}, on_a9a(make, data), lr, STEPS_ON_FILES)
        place = {"table": "a9a", "row": "synchronous SGD", "column": title}
        figure(f"a9a, synchronous SGD, {title}: largest difference", found, 1e-9, at_least=False, **place)


if __name__ == "__main__":
    run(main)
