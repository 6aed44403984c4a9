"""Bias and speed of the distance correlation that NoPeek uses.

Inputs of 3,072 numbers and activations of 1,000, 64 of each, normally distributed and independent. Measured are the
mean of 200 draws of the unbiased estimator, and of the usual one (V-statistic); then the milliseconds for a value, and
for a value with its derivative, in turns with a loop that computes each distance by itself. One thread. `--quick` has
fewer draws and turns.

Reading: NoPeek penalises the distance correlation between inputs and activations. Here, batches have 64 independent
pairs with 3,072 and 1,000 dimensions, so the true value is 0; the usual estimator (a V-statistic) is far off. The
second table times the unbiased estimator. NoPeek's loss needs the value and its derivative in each step.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable

import torch
from torch import Tensor

from benchmarks.support.figures import figure, run
from quorate.training.distance_correlation import distance_correlation

SAMPLES = 64


def draw() -> tuple[Tensor, Tensor]:
    return torch.randn(SAMPLES, 3072), torch.randn(SAMPLES, 1000)


def usual(x: Tensor, z: Tensor, distances: Callable[[Tensor], Tensor] = lambda x: torch.cdist(x, x)) -> Tensor:
    """Return the biased estimator (V-statistic) of the squared distance correlation."""
    a, b = (each - each.mean(0) - each.mean(1, keepdim=True) + each.mean() for each in (distances(x), distances(z)))
    return (a * b).sum() / ((a * a).sum() * (b * b).sum()).sqrt()


def by_pairs(x: Tensor) -> Tensor:
    """Return the squared distances between rows, one pair after the other."""
    found = torch.zeros(len(x), len(x))
    for i in range(len(x)):
        for j in range(len(x)):
            found[i, j] = ((x[i] - x[j]) ** 2).sum()
    return found


def milliseconds(function: Callable[[Tensor, Tensor], Tensor], repeats: int, derivative: bool) -> float:
    """Return the mean time of a call."""
    x, z = draw()
    z.requires_grad_(derivative)
    start = time.perf_counter()
    for _ in range(repeats):
        value = function(x, z)
        if derivative:
            torch.autograd.grad(value, z)
    return 1e3 * (time.perf_counter() - start) / repeats


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    draws, turns = (50, 3) if parser.parse_args().quick else (200, 7)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    values = [(float(distance_correlation(x, z)), float(usual(x, z))) for x, z in (draw() for _ in range(draws))]
    ours, theirs = (statistics.mean(each) for each in zip(*values, strict=True))
    spread = statistics.stdev(value for value, _ in values)
    place = {"table": "estimator", "column": "mean estimate for independent samples"}
    more = {"row": "unbiased", "standard_deviation": spread}
    figure("independent samples, unbiased estimator", abs(ours), 0.02, at_least=False, **place, **more)
    figure("independent samples, usual estimator", theirs, row="usual", **place)
    for name, derivative in (("a value", False), ("a value with its derivative", True)):
        times = [
            (
                milliseconds(distance_correlation, 50, derivative),
                milliseconds(lambda x, z: usual(x, z, by_pairs), 1, derivative),
            )
            for _ in range(turns)
        ]
        place = {"table": "quantity computed", "row": name}
        taken, ratio = statistics.median(each for each, _ in times), statistics.median(b / a for a, b in times)
        figure(f"{name}: ms", taken, 2.0, at_least=False, unit="ms", column="time per batch", **place)
        figure(
            f"{name}: times speed-up over a Python loop",
            ratio,
            200.0,
            unit="x",
            column="speed-up over a Python loop",
            **place,
        )


if __name__ == "__main__":
    run(main)
