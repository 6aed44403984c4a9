"""Statistics of a synchronisation, from which an adaptive period follows; equal on all workers."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from math import nan

import torch
from torch import Tensor

from quorate.core.node import Node
from quorate.core.trees import Tree, leaf
from quorate.exchange.exchange import Weights
from quorate.training.gradient import Batch
from quorate.training.sync_periods import Statistics
from quorate.training.training import Training

_GATHERED = 6  # numbers that a worker sends to the others
_MIN_DISTANCE = 1e-10  # between parameters that allow an estimate of the loss's smoothness


@dataclass
class LocalStepTimer:
    """Counts local steps and their time since the last synchronisation.

    Args:
        steps: local steps since then.
        seconds: elapsed time since then, communication included.
        computing: seconds in which this worker was computing.
    """

    steps: int = 0
    seconds: float = 0.0
    computing: float = 0.0

    @classmethod
    def from_state(cls, state: Tree) -> LocalStepTimer:
        """Restore a timer from a checkpoint; {} gives a new one."""
        if not state:
            return cls()
        return cls(int(leaf(state, "steps")), float(leaf(state, "seconds")), float(leaf(state, "computing")))

    def state(self) -> Tree:
        """Return the timer as a tree of tensors, for a checkpoint."""
        times = {"seconds": self.seconds, "computing": self.computing}
        tensors = {name: torch.tensor(value, dtype=torch.float64, device="cpu") for name, value in times.items()}
        return {"steps": torch.tensor(self.steps, device="cpu"), **tensors}

    def add_step(self, seconds: float) -> None:
        """Count a local step."""
        self.steps, self.seconds, self.computing = self.steps + 1, self.seconds + seconds, self.computing + seconds


async def measure_sync_statistics(
    node: Node,
    training: Training,
    needs: Collection[str],
    before: Tensor,
    after: Tensor,
    samples: Batch,
    timer: LocalStepTimer,
    known: Statistics,
    message_bytes: int,
    weights: Weights = None,
) -> Statistics:
    """Measure the statistics that an adaptive period needs; all workers call this right after a synchronisation.

    Args:
        before: this worker's parameters (d,) before the synchronisation.
        after: the common parameters (d,) after it.
        samples: the batch on which losses and gradients at `before` and `after` are compared.
        timer: the local step timer; it is reset if its times are used.
        known: statistics that need no measurement.
        message_bytes: size of this worker's message in the synchronisation.
        weights: the workers' weights in the synchronisation.
    """
    share = 1 / node.size if weights is None else weights[node.rank]
    variance = nan
    if "variance" in needs:
        variance = float(await node.all_reduce(await node.compute(squared_distance, before, after), share))
    if "control" not in needs:
        return Statistics(known.step, known.steps, known.learning_rate, variance)
    samples = samples._replace(is_trial=True)
    began = node.now()
    loss_before, gradient_before = await node.compute(training.gradient, before, samples, samples=samples.size)
    loss_after, gradient_after = await node.compute(training.gradient, after, samples, samples=samples.size)
    mean = await node.all_reduce(gradient_after.clone(), share)
    moved, turned, diverged = await node.compute(
        distances_between, ((before, after), (gradient_before, gradient_after), (gradient_after, mean))
    )
    between = max(moved, _MIN_DISTANCE)
    estimates = [abs(loss_before - loss_after) / between, turned / between, diverged]
    if moved <= _MIN_DISTANCE:
        estimates[:2] = 0.0, 0.0
    ended = node.now()
    numbers = [share, *estimates, timer.computing / timer.steps, timer.seconds + ended - began]
    gathered = await node.all_gather((torch.tensor(numbers, dtype=torch.float64, device=after.device),))
    table = torch.stack([each for (each,) in gathered]).cpu()
    lipschitz, smoothness, divergence = (table[:, :1] * table[:, 1:4]).sum(dim=0).tolist()
    step_seconds, round_seconds = table[:, 4:].amax(dim=0).tolist()
    steps, timer.steps, timer.seconds, timer.computing = timer.steps, 0, node.now() - ended, 0.0
    return Statistics(
        known.step,
        known.steps,
        known.learning_rate,
        variance,
        lipschitz,
        smoothness,
        divergence,
        step_seconds,
        sync_seconds=max(0.0, round_seconds - steps * step_seconds),
        sync_bytes=float(message_bytes + mean.numel() * mean.element_size() + _GATHERED * 8),
    )


def squared_distance(one: Tensor, other: Tensor) -> Tensor:
    """Return |one - other|^2 as a tensor of shape (1,), float64."""
    return (one - other).square_().sum(dtype=torch.float64).reshape(1)


def distances_between(pairs: tuple[tuple[Tensor, Tensor], ...]) -> list[float]:
    """Return |one - other| of each pair."""
    return [float(squared_distance(one, other).sqrt()) for one, other in pairs]
