"""NoPeek in split learning: quality of reconstructed inputs, and accuracy.

Split learning at several weights of distance correlation. Two clients in turn train a model whose first two layers are
theirs (`split_learning`, cut = 2): the CNN of `cifar10`, and the 2NN of `mnist`. Then, on test images that the training
has not seen:

- distance correlation (unbiased, squared) between images and activations, mean over batches of 64;
- SSIM and PSNR of images that a decoder recovers from their activations. The decoder was trained on 1,600 other test
  images: more than a server has that knows neither the clients' layers nor such images. The mean image needs no
  activation;
- accuracy on all test images.

300 steps of 64 samples, SGD with learning rate 0.05 and momentum 0.9, means of three seeds. `--quick` has MNIST, two
weights, one seed and 100 steps.

Source: Vepakomma, Singh, Gupta and Raskar, "NoPeek: information leakage reduction to share activations in distributed
deep learning", ICDM workshops 2020, section IV. One torch thread a run, two runs at once.

Reading: SSIM measures how well a decoder recovers inputs from activations; lower is more private. "Mean image" is an
attacker who sees no activations.
"""

from __future__ import annotations

import argparse
import statistics
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.privacy.leakage.activation_inversion import train_decoder
from quorate.privacy.leakage.distance_correlation import distance_correlation
from quorate.privacy.leakage.image_quality import psnr, ssim
from quorate.programs.split_learning import split_learning
from quorate.tasks.cifar10 import cifar10
from quorate.tasks.mnist import mnist
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

CLIENTS, BATCH, PUBLIC, PRIVATE = 2, 64, 1_600, 300
WEIGHTS = (0.0, 0.1, 0.3, 1.0, 3.0)
TASKS: dict[str, Any] = {
    "mnist": {"make": mnist, "title": "MNIST, 2NN", "image": (1, 28, 28)},
    "cifar10": {"make": cifar10, "title": "CIFAR-10, CNN", "image": (3, 32, 32)},
}
COLUMNS = {"distance_correlation": "distance correlation", "ssim": "SSIM", "psnr": "PSNR, dB", "accuracy": "accuracy"}


def train_and_attack(name: str, weight: float, seed: int, data: Path, steps: int) -> dict[str, float]:
    """Train once, and attack the activations."""
    torch.set_num_threads(1)
    began, rand = time.perf_counter(), Rand(seed)
    task = replace(TASKS[name]["make"](data=data), distance_correlation={"1": weight} if weight else {})
    training = Training(task, iid, CLIENTS, rand)
    program = partial(
        split_learning,
        training=training,
        exchange=Exchange(),
        optimizer=Optimizer("sgd", {"lr": 0.05, "momentum": 0.9}),
        steps=steps,
        batch=BATCH,
    )
    parameters = Simulator(CLIENTS + 1, Cluster(), rand=rand).run(program)[0]
    measured = training.evaluate(parameters)
    first, x = training.gradient.objective.model[:2], task.test.x  # type: ignore[index]
    order = torch.randperm(len(x), generator=rand.fold("attack").generator())
    public, private = x[order[:PUBLIC]], x[order[PUBLIC : PUBLIC + PRIVATE]]
    with torch.no_grad():
        seen, held_out = first(public), first(private)
        pairs = zip(public.split(64), seen.split(64), strict=True)
        leakage = [float(distance_correlation(inputs, z)) for inputs, z in pairs if len(z) == 64]
    decode = train_decoder(seen, public, rand.fold("decoder"))
    low, high = float(x.min()), float(x.max())

    def image(values: Tensor) -> Tensor:
        return ((values.clamp(low, high) - low) / (high - low)).reshape(-1, *TASKS[name]["image"])

    true, found = image(private), image(decode(held_out))
    return {
        "accuracy": measured["accuracy"],
        "distance_correlation": statistics.mean(leakage),
        "ssim": float(ssim(found, true).mean()),
        "psnr": float(psnr(found, true).mean()),
        "blind": float(ssim(image(public.mean(dim=0)).expand_as(true), true).mean()),
        "seconds": time.perf_counter() - began,
    }


def main() -> None:
    """Run all weights, and print a line for each."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=data_folder(), help="folder of data sets")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--weights", nargs="+", type=float, default=WEIGHTS)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=300, help="of each run")
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--quick", action="store_true")
    given = parser.parse_args()
    if given.quick:
        given.tasks, given.weights, given.seeds, given.steps = ["mnist"], [0.0, 1.0], 1, 100
    if missing := [f"{name}/" for name in given.tasks if given.data is None or not (given.data / name).is_dir()]:
        skip(f"no folder with {' and '.join(missing)}: name it by QUORATE_DATA or --data")
    with ProcessPoolExecutor(given.processes, get_context("spawn")) as pool:
        runs = {
            (name, weight): [
                pool.submit(train_and_attack, name, weight, seed, given.data, given.steps)
                for seed in range(given.seeds)
            ]
            for name in given.tasks
            for weight in given.weights
        }
        for (name, weight), each in runs.items():
            results = [one.result() for one in each]
            means = {key: round(statistics.mean(result[key] for result in results), 4) for key in results[0]}
            spread = {key: round(statistics.pstdev(result[key] for result in results), 4) for key in results[0]}
            place = {"table": "data, model: weight of the NoPeek loss", "row": f"{TASKS[name]['title']}: {weight:g}"}
            for key, column in COLUMNS.items():
                figure(f"{name}, weight {weight:g}: {column}", means[key], column=column, spread=spread[key], **place)
            if weight == given.weights[-1]:
                place["row"] = f"{TASKS[name]['title']}: mean image"
                figure(f"{name}, mean image: SSIM", means["blind"], column="SSIM", **place)


if __name__ == "__main__":
    run(main)
