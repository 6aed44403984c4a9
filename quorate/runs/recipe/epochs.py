"""Converts epochs to steps, by the number of samples that a step of the program trains on."""

from __future__ import annotations

from fractions import Fraction
from math import ceil
from typing import Literal

from quorate.core.errors import RecipeError
from quorate.programs import Plan
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training


def count_steps(
    epochs: int, batch: int | Literal["full"], plan: Plan, training: PreparedTask, members: int | None
) -> int:
    """Return the fewest steps that train on `epochs` times as many samples as the training data have.

    Args:
        members: The initial number of training workers, if it may change later; None for that of `training`.

    Raises:
        RecipeError: If the batch has no sample.
    """
    trainers = members or training.size
    batches = trainers - plan.dropped_batches
    if plan.takes_turns:
        batches = 1
    used_share = Fraction(batches, trainers)
    samples = len(training.task.train)
    if batch == "full" or not samples:
        return ceil(epochs / used_share)
    if batch < 1:
        raise RecipeError(f'`batch` is a number of samples, at least 1, or "full"; got {batch}', "batch = 32")
    if members is not None or plan.ignores_shards:
        drawn = min(plan.step_samples or batch * trainers, samples)
    else:
        drawn = _count_drawn_from_shards(training, batch, samples)
    return ceil(epochs * samples / (drawn * used_share))


def _count_drawn_from_shards(training: PreparedTask, batch: int, samples: int) -> int:
    """Return the samples in one batch of each worker; a batch is never larger than its worker's shard."""
    if isinstance(training, Training):
        return round(training.mean_batch(batch) * training.size)
    if training.weights is None:
        return min(batch * training.size, samples)
    return sum(min(batch, round(weight * samples)) for weight in training.weights)
