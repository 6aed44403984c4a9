"""Speed of uncompressed gradient averaging (`Overlap`), compared with PyTorch DDP.

Two processes train the same model on the same batches, by `Overlap` and by DDP in turn, in blocks of steps; a block of
each makes a pair, whose order alternates. The figure is the median over pairs of (steps/s of Overlap) / (steps/s of
DDP). On loopback and, where one can be laid out, on a network of 1 Gbit/s and 0.1 ms.

Reading: Two processes average their gradients with `Overlap`, through shared memory (loopback) or over an emulated
link. Each cell divides their steps per second by DDP's, for the same model and batches. Above 1, Quorate is faster.
"""

from __future__ import annotations

import argparse
import json
import time

import torch
from torch import nn

from benchmarks.support import labs, network
from benchmarks.support.figures import figure, quartiles, run
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.loops.ddp.overlap import Overlap

MODELS = {
    "mlp": lambda: nn.Sequential(
        nn.Flatten(), nn.Linear(784, 1024), nn.ReLU(), nn.Linear(1024, 192), nn.ReLU(), nn.Linear(192, 10)
    ),
    "large": lambda: nn.Sequential(
        nn.Flatten(), nn.Linear(784, 3072), nn.ReLU(), nn.Linear(3072, 1792), nn.ReLU(), nn.Linear(1792, 10)
    ),
    "cnn": lambda: nn.Sequential(
        *[nn.Conv2d(3, 32, 3, 2, 1), nn.ReLU(), nn.Conv2d(32, 64, 3, 2, 1), nn.ReLU(), nn.Conv2d(64, 128, 3, 2, 1)],
        *[nn.ReLU(), nn.Flatten(), nn.Linear(2048, 96), nn.ReLU(), nn.Linear(96, 10)],
    ),
}
SHAPES = {"mlp": (784,), "large": (784,), "cnn": (3, 32, 32)}
ROWS = {
    "mlp": "MLP, 1.0 million parameters",
    "large": "MLP, 7.9 million parameters",
    "cnn": "CNN, 0.3 million parameters",
}


def contender(name: str, model: str, node: ProcessNode) -> tuple[nn.Module, nn.Module, torch.optim.Optimizer]:
    """Return the module to call, the module that holds the parameters, and its optimizer."""
    torch.manual_seed(0)
    module = MODELS[model]()
    called = nn.parallel.DistributedDataParallel(module) if name == "ddp" else module
    if name == "quorate":
        Overlap(module, node)
    return called, module, torch.optim.SGD(module.parameters(), 0.05, momentum=0.9)


def worker(pairs: int, seconds: float) -> None:
    """Time both contenders on all models as one of the two ranks; rank 0 prints a JSON line for each model."""
    torch.set_num_threads(1)
    with group(timeout=120) as node:
        for model in MODELS:
            compare(node, model, pairs, seconds)


def compare(node: ProcessNode, model: str, pairs: int, seconds: float) -> None:
    """Time both contenders on a model."""
    generator = torch.Generator().manual_seed(node.rank)
    xs = torch.randn(8, 32, *SHAPES[model], generator=generator)
    ys = torch.randint(0, 10, (8, 32), generator=generator)
    runs = {name: contender(name, model, node) for name in ("quorate", "ddp")}
    done = dict.fromkeys(runs, 0)

    def block(name: str, steps: int) -> float:
        called, _, optimizer = runs[name]
        torch.distributed.barrier()
        began = time.perf_counter()
        for _ in range(steps):
            at = done[name] % 8
            optimizer.zero_grad()
            nn.functional.cross_entropy(called(xs[at]), ys[at]).backward()
            optimizer.step()
            done[name] += 1
        torch.distributed.barrier()
        return steps / (time.perf_counter() - began)

    rate = min(block(name, 10) for name in runs)
    steps = torch.tensor(max(4, int(seconds * rate)))
    torch.distributed.broadcast(steps, 0)
    rates: dict[str, list[float]] = {name: [] for name in runs}
    for pair in range(pairs):
        for name in sorted(runs, reverse=pair % 2 == 0):
            rates[name].append(block(name, int(steps)))
    ours, theirs = (torch.cat([each.detach().reshape(-1) for each in runs[n][1].parameters()]) for n in runs)
    if node.rank == 0:
        print(json.dumps({"model": model, "rates": rates, "equal": torch.equal(ours, theirs)}), flush=True)
    runs.clear()  # DDP's object has to go before the group, or gloo may abort


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="fewer and shorter blocks")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", nargs=2, metavar=("PAIRS", "SECONDS"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        worker(int(options.worker[0]), float(options.worker[1]))
        return
    netlab = options.netlab or network.command()
    words = (5, 0.25) if options.quick else (15, 1.0)
    for name in labs.available(["loopback", "1gbit/0.1ms"], netlab):
        for told in labs.run(__file__, words, size=2, link=labs.NETWORKS[name], netlab=netlab):
            rates, where = told["rates"], f"{told['model']}, {labs.label(name)}"
            ratios = [ours / theirs for ours, theirs in zip(rates["quorate"], rates["ddp"], strict=True)]
            low, middle, high = quartiles(ratios)
            figure(
                f"overlap over ddp: {where}",
                middle,
                0.95,
                quartiles=[low, high],
                pairs=len(ratios),
                steps_per_s={way: quartiles(each)[1] for way, each in rates.items()},
                table="steps/s relative to DDP",
                row=ROWS[told["model"]],
                column=labs.label(name),
            )
            figure(f"overlap equals ddp to the bit: {where}", float(told["equal"]), 1.0)


if __name__ == "__main__":
    run(main)
