"""How long a simulated run and an attack take, from the number of operations: the same on every machine.

Estimates are for one core of a small computer, and right within a factor of a few.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch.utils.flop_counter import FlopCounterMode

from quorate.core.prng import Rand
from quorate.training.distance_correlation import MIN_SAMPLES
from quorate.training.gradient import Batch
from quorate.training.training import Training

PER_SECOND = 1e10
"""Floating-point operations."""
_OF_A_STEP = 1e-4  # seconds, whatever its size


def operations(training: Training) -> float:
    """Return the floating-point operations of the gradient of one sample."""
    batch = Batch(torch.zeros(MIN_SAMPLES, dtype=torch.int64), MIN_SAMPLES, ("audit",), Rand(0))
    counted = operations_of(lambda: training.gradient(training.initial(), batch)) / MIN_SAMPLES
    return max(counted, 4.0 * training.layout.numel)


def operations_of(call: Callable[[], object]) -> float:
    """Return the floating-point operations of a call, those of matrix products and convolutions."""
    with FlopCounterMode(display=False) as counter:
        call()
    return float(counter.get_total_flops())


def steps_within(seconds: float, step: Callable[[], object], most: int, fewest: int = 20) -> int:
    """Return how many steps of a training fit into some seconds.

    Args:
        step: carries out one, to count its operations.
        most: steps that are enough.
        fewest: steps without which the result says nothing.
    """
    each = operations_of(step) / PER_SECOND + 10 * _OF_A_STEP  # of many small operations
    return min(most, max(fewest, int(seconds / each)))


def affordable(training: Training, seconds: float, samples: float, steps: float) -> int:
    """Return how many rounds fit into some seconds, at least one.

    Args:
        samples: gradients of single samples in a round.
        steps: number of gradients in a round, each of a batch.
    """
    each = samples * operations(training) / PER_SECOND + steps * _OF_A_STEP
    return max(1, int(seconds / each))
