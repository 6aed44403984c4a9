"""Speed of an existing PyTorch project when it runs through Quorate.

The project has batch normalisation, clipping and a DataLoader (`examples/projects/images.py`). On two processes, its
loop exchanges gradients by torch's DDP, by `Overlap` and by `quorate.distributed`; on one, a recipe is compared with
the plain script. Ratios of steps per second are medians of alternating measurements.

Reading: The project trains an image classifier. `Overlap` and `quorate.distributed` are two ways to average gradients
in an existing training loop; a recipe replaces the loop by Quorate's. Each figure is a ratio of steps per second; above
1, Quorate is faster.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn

from benchmarks.support import labs
from benchmarks.support.figures import figure, quartiles, run
from examples.projects import images
from quorate.core.prng import Rand
from quorate.engines.own_loop.overlap import Overlap
from quorate.engines.own_loop.training_loop import DistributedLoop
from quorate.engines.processes.process_group import group
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks import Task
from quorate.tasks.partitions.iid import iid
from quorate.training.own_optimizer import OwnOptimizer
from quorate.training.training import Training

BATCH = 32


def loop(called: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[Any], steps: int) -> float:
    """Return the steps per second of an ordinary loop."""
    began = time.perf_counter()
    for _, (x, y) in zip(range(steps), batches, strict=False):
        optimizer.zero_grad()
        nn.functional.cross_entropy(called(x), y).backward()
        nn.utils.clip_grad_norm_(called.parameters(), 1.0)
        optimizer.step()
    return steps / (time.perf_counter() - began)


def rates(rounds: int, **contenders: Callable[[], float]) -> dict[str, list[float]]:
    """Return the steps per second of each, in turn."""
    found: dict[str, list[float]] = {name: [] for name in contenders}
    for _ in range(rounds):
        for name, contender in contenders.items():
            found[name].append(contender())
    return found


def on_one_worker(rounds: int, steps: int) -> dict[str, list[float]]:
    """Time the plain script and a recipe of it."""

    def endless() -> Iterable[Any]:
        while True:
            yield from images.train_data()

    def plain() -> float:
        model = images.ResNet()
        return loop(model, images.make_optimizer(model)[0], endless(), steps)

    def recipe() -> float:
        task = Task(images.ResNet, nn.functional.cross_entropy, images.train_data(), images.test_data())
        made = Training(task, iid, 1, Rand(0))
        update = OwnOptimizer("images.py:make_optimizer", {}, 1.0, images.make_optimizer).update(made.layout)
        parameters, state, began = made.initial().clone(), {}, 0.0
        for step in range(steps + 1):  # the first step prepares the others
            if step == 1:
                began = time.perf_counter()
            _, gradient = made.gradient(parameters, made.batch(0, step, BATCH))
            parameters, state = update(parameters, gradient, state)
        return steps / (time.perf_counter() - began)

    return rates(rounds, plain=plain, recipe=recipe)


def on_two_processes(rounds: int, steps: int) -> None:
    """Time all ways to exchange gradients as one of two ranks; rank 0 prints a JSON line."""
    with group() as node:
        x, y = next(iter(images.train_data()))
        batches = [(x, y)] * steps

        def by_ddp() -> float:
            model = images.ResNet()
            return loop(nn.parallel.DistributedDataParallel(model), images.make_optimizer(model)[0], batches, steps)

        def by_overlap() -> float:
            model = images.ResNet()
            overlapping = Overlap(model, node)
            found = loop(model, images.make_optimizer(model)[0], batches, steps)
            overlapping.close()
            return found

        def by_loop() -> float:
            model = images.ResNet()
            optimizer, _ = images.make_optimizer(model)
            with DistributedLoop(model, optimizer, synchronous_sgd, node):
                return loop(model, optimizer, batches, steps)

        found = rates(rounds, ddp=by_ddp, overlap=by_overlap, distributed=by_loop)
        if node.rank == 0:
            print(json.dumps(found), flush=True)


def report(found: dict[str, list[float]], rows: dict[str, str]) -> None:
    """Record the ratio of each to the first.

    Args:
        rows: of the others, in the table.
    """
    first, *_ = found
    for name, row in rows.items():
        low, middle, high = quartiles([ours / base for ours, base in zip(found[name], found[first], strict=True)])
        speeds = {each: quartiles(found[each])[1] for each in (first, name)}
        place = {"table": "steps/s", "row": row, "column": "ratio"}
        figure(f"{name} over {first}, steps/s", middle, quartiles=[low, high], steps_per_s=speeds, **place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="fewer and shorter measurements")
    parser.add_argument("--worker", nargs=2, type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.worker:
        on_two_processes(*options.worker)
        return
    rounds, steps = (5, 20) if options.quick else (11, 60)
    (found,) = labs.run(__file__, [rounds, steps], size=2)
    rows = {
        "overlap": "`Overlap` relative to DDP, 2 processes",
        "distributed": "`quorate.distributed` relative to DDP, 2 processes",
    }
    report(found, rows)
    report(on_one_worker(rounds, steps), {"recipe": "a recipe relative to the plain script, 1 process"})


if __name__ == "__main__":
    run(main)
