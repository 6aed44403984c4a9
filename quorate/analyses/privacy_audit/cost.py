"""Estimates the duration of simulated runs and attacks from FLOP counts, so that it is the same on every machine.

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
"""The assumed floating-point operations per second."""
_OF_A_STEP = 1e-4  # fixed overhead of a step, in seconds


def flops_per_sample(training: Training) -> float:
    """Return the floating-point operations needed to compute the gradient of one sample."""
    batch = Batch(torch.zeros(MIN_SAMPLES, dtype=torch.int64), MIN_SAMPLES, ("audit",), Rand(0))
    with training.gradient.isolate(training.initial()):
        counted = count_flops(lambda: training.gradient(training.initial(), batch)) / MIN_SAMPLES
    return max(counted, 4.0 * training.layout.numel)


def count_flops(call: Callable[[], object]) -> float:
    """Run `call`, and return the floating-point operations of its matrix products and convolutions."""
    with FlopCounterMode(display=False) as counter:
        call()
    return float(counter.get_total_flops())


def steps_within(seconds: float, step: Callable[[], object], most: int, fewest: int = 20) -> int:
    """Estimate how many training steps fit into a time budget, clamped between `fewest` and `most`.

    Args:
        step: function that runs one step, called once to count its operations.
        most: maximum number of steps.
        fewest: minimum number of steps for a meaningful result.
    """
    each = count_flops(step) / PER_SECOND + 10 * _OF_A_STEP  # of many small operations
    return min(most, max(fewest, int(seconds / each)))


def affordable_rounds(training: Training, seconds: float, samples: float, steps: float) -> int:
    """Estimate how many rounds fit into a time budget; the result is at least 1.

    Args:
        samples: number of samples processed in a round.
        steps: number of batch gradients computed in a round.
    """
    each = samples * flops_per_sample(training) / PER_SECOND + steps * _OF_A_STEP
    return max(1, int(seconds / each))
