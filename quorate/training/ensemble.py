"""An ensemble: many independent models of one task, trained at once by vectorised steps of SGD.

One step computes the gradients of all models in one pass (`quorate.training.batched_gradients`). A model that can't be
vectorised, because it draws random numbers or has running statistics, is trained by the plain loop.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.training.batched_gradients import models_at_once, stacked_gradients
from quorate.training.gradient import Batch, Gradient
from quorate.training.task_errors import require_finite


@dataclass(frozen=True)
class Sgd:
    """Stochastic gradient descent without momentum.

    Args:
        lr: learning rate.
        batch: samples per step; None: all of a model's samples.
        epochs: passes over the model's samples, each in a new random order.

    Raises:
        RecipeError: if a setting is out of range.
    """

    lr: float
    batch: int | None = None
    epochs: int = 1

    def __post_init__(self) -> None:
        """Check that `lr`, `batch` and `epochs` are positive."""
        if not 0 < self.lr < float("inf"):
            raise RecipeError(f"`lr` must be a positive number; got {self.lr}", "lr = 0.1")
        if self.batch is not None and self.batch < 1:
            raise RecipeError(f"`batch` is the number of samples of a step, at least 1; got {self.batch}", "batch = 32")
        if self.epochs < 1:
            raise RecipeError(f"`epochs` is the number of passes, at least 1; got {self.epochs}", "epochs = 1")


def train_ensemble(gradient: Gradient, starts: Tensor, samples: Tensor, sgd: Sgd, rand: Rand) -> Tensor:
    """Train n models, each on samples of its own.

    Args:
        gradient: the task's gradient function, which holds the data of all models.
        starts: (n, d), initial parameters.
        samples: (n, m), positions of each model's samples in the data.

    Returns:
        Parameters (n, d): those of `train_one_by_one`, up to rounding.

    Raises:
        TaskError: if a loss is not finite, or the model fails.
    """
    if not len(starts) or not samples.shape[1]:
        return starts.clone()
    batch = samples[0, : sgd.batch]
    gradient.probe(starts[0], Batch(batch, len(batch), ("forward", 0, 0), rand))
    if gradient.sequential is not None:
        return train_one_by_one(gradient, starts, samples, sgd, rand)
    at_once, trained = models_at_once(gradient, len(batch)), list[Tensor]()
    for first in range(0, len(starts), at_once):
        parameters = starts[first : first + at_once].clone()
        for indices in _batches(samples, sgd, rand):
            losses, gradients = stacked_gradients(gradient, parameters, indices[first : first + at_once])
            parameters.sub_(gradients, alpha=sgd.lr)
        require_finite(float(losses.sum()))
        trained.append(parameters)
    return torch.cat(trained)


def train_one_by_one(gradient: Gradient, starts: Tensor, samples: Tensor, sgd: Sgd, rand: Rand) -> Tensor:
    """Train n models like `train_ensemble`, by a plain loop over models and steps."""
    trained, buffers = starts.clone(), gradient.layout.buffers
    for step, indices in enumerate(_batches(samples, sgd, rand)):
        for number, (parameters, batch) in enumerate(zip(trained, indices, strict=True)):
            _, change = gradient(parameters, Batch(batch, len(batch), ("forward", number, step), rand))
            change[: len(change) - buffers] *= sgd.lr
            parameters -= change
    return trained


def _batches(samples: Tensor, sgd: Sgd, rand: Rand) -> Iterator[Tensor]:
    """Yield the sample indices (n, b) of each step for all n models; an epoch's last batch may be smaller."""
    n, m = samples.shape
    for epoch in range(sgd.epochs):
        order = torch.rand(n, m, generator=rand.fold("order", epoch).generator()).argsort(1).to(samples.device)
        yield from samples.gather(1, order).split(sgd.batch or m, dim=1)
