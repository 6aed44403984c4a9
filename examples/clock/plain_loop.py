"""The rule behind `quorate.split_work`, as a plain PyTorch loop in one process: `python examples/clock/plain_loop.py`.

Eight workers train with plain SGD. They average one half of the weights in each step, while they compute the next
gradient. `docs/how-it-works.md` explains the equations. This loop has no codec, and no watch for explosions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import cbrt, sqrt

import torch
from torch import Tensor
from torch.nn import functional

FRAGMENTS = 2
AGE = FRAGMENTS / 2 + 1  # the mean age of what a worker knows of the others, in steps


def train(
    common: Tensor, find_gradient: Callable[[int, int, Tensor], Tensor], workers: int, steps: int, lr: float
) -> Iterator[tuple[float, float, float]]:
    """Do the work of `steps` on weights (d,), in place, and yield the clock, the gain and the stretch of each step."""
    own = common.repeat(workers, 1)
    waiting = torch.zeros_like(own)
    fragments = torch.arange(len(common)).tensor_split(FRAGMENTS)
    correlation = 1.0
    clock = 0.0
    step = 0
    while clock < steps:
        risk = min(1.0, 1.5 * (correlation + 0.38 * sqrt(AGE) / cbrt(step + 1)))
        gain = 1 / sqrt(1 / workers**2 + (1 - 1 / workers**2) * risk**2)
        stretch = 1 + (1 - 0.9**step) / (AGE * gain)

        fragment = fragments[step % FRAGMENTS]
        sent = own[:, fragment] - common[fragment]

        # SGD has no momentum, so only a part of its step is taken at once, and the rest in the next steps.
        update = -lr * torch.stack([find_gradient(worker, step, own[worker]) for worker in range(workers)])
        taken = max(1 / 7, 1 / gain**2) * update + 0.1 * waiting
        waiting += update - taken
        own += gain * stretch * taken

        # The mean takes the place of each worker's own change, and its newest step stays.
        mean = sent.mean(0) / stretch
        common[fragment] += mean
        own[:, fragment] += mean - sent

        if sent.any():
            agreement = float(functional.normalize(sent).mean(0).square().sum())
            correlation = 0.8 * correlation + 0.2 * max(0.0, (workers * agreement - 1) / (workers - 1))
        step += 1
        clock += gain
        yield clock, gain, stretch


def main() -> None:
    torch.manual_seed(0)
    truth = torch.randn(200)

    def find_gradient(worker: int, step: int, weights: Tensor) -> Tensor:
        inputs = torch.randn(8, 200)
        targets = inputs @ truth + torch.randn(8)
        return inputs.T @ (inputs @ weights - targets) / 8

    alone = torch.zeros(200)
    for step in range(1000):
        alone -= 0.01 * find_gradient(0, step, alone)
    common = torch.zeros(200)
    factors = list(train(common, find_gradient, workers=8, steps=1000, lr=0.01))
    for step in range(0, len(factors), 25):
        clock, gain, stretch = factors[step]
        print(f"step {step + 1}: clock {clock:.0f}, gain {gain:.2f}, stretch {stretch:.2f}")
    print(f"one machine, 1000 steps: squared error {(alone - truth).square().sum():.3f}")
    print(f"eight workers, {len(factors)} steps: squared error {(common - truth).square().sum():.3f}")


if __name__ == "__main__":
    main()
