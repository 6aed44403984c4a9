"""Gradients that several workers compute on the same batches, bitwise equal on each: the basis of redundancy codes.

The bits are equal if all workers use the same number of torch threads, the same version of torch and processors of the
same kind; see `quorate.exchange.redundancy_codes.repetition` for what breaks it. Gradients are never vectorised over
several batches, since the bits would then depend on the other batches.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from math import isfinite
from typing import Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError, RunError
from quorate.core.prng import Rand
from quorate.tasks import Data
from quorate.tasks.partitions.iid import iid
from quorate.training.data_shards import DataShards
from quorate.training.gradient import Batch, Gradient
from quorate.training.losses.loss_weights import Normalizers


class ReplicatedBatches:
    """Batches drawn from all training data, identical on all workers, and their gradients.

    The gradients of the last step and their last mean are cached, so that the simulated workers, which hold the same
    parameters, compute each only once.

    Args:
        gradient: the function from parameters and a batch to loss and gradient.
        rand: the run's random stream.
        samples: number of training samples, which come first in the gradient's data; the remaining ones replace single
            workers' samples in an attack.
    """

    def __init__(self, gradient: Gradient, rand: Rand, samples: int) -> None:
        """Put the first `samples` training samples into one shard, from which all workers draw the same batches."""
        self._gradient, self._rand, self._samples = gradient, rand, samples
        positions = torch.arange(samples)
        self._shares = DataShards(Data(positions, positions, None, gradient.data.sampling_weights), iid, 1, rand)
        self._cached_at: tuple[Tensor | None, str | int] = None, -1
        self._cache: dict[tuple[str | int, ...], tuple[float, Tensor]] = {}
        self._normalizers: Normalizers | None = None
        self._mean: tuple[Sequence[Tensor], Tensor] | None = None

    def batches(self, step: int, n: int, size: int | Literal["full"]) -> list[Batch]:
        """Return the n batches of a step, counted from 0, equal on all workers.

        Together they are the batch of n * size samples of one worker that holds all data; see `DataShards.indices`.

        Args:
            size: samples per batch; "full": the batches together are all samples. If there are fewer than n * size
                samples, all are used as well, and sizes differ by at most one.

        Raises:
            RecipeError: if size is less than 1, or a batch would have no sample.
        """
        indices = self._shares.indices(0, step, size if size == "full" else n * size).tensor_split(n)
        if not len(indices[-1]):
            raise RecipeError(
                f"{n} batches can't share {self._samples} training samples", f"use at most {self._samples} workers"
            )
        return [Batch(each, len(each), ("forward", number, step), self._rand) for number, each in enumerate(indices)]

    def gradient(self, parameters: Tensor, batches: Sequence[Batch], number: int) -> tuple[float, Tensor]:
        """Return the loss and the read-only gradient (d,) of batch `number` among a step's batches.

        The gradient is weighted by the batch's relative size, so that the mean over the batches is the mean over all
        samples.

        Raises:
            TaskError: see `Gradient`.
        """
        batch, step = batches[number], batches[number].stream[-1]
        if self._cached_at[0] is not parameters or self._cached_at[1] != step:
            self._cached_at = parameters, step
            self._cache.clear()
            self._normalizers = self._gradient.normalize(parameters, batches)
        batch = batch._replace(normalizers=self._normalizers)
        if batch.stream not in self._cache:
            self._cache[batch.stream] = _weight_by_batch_size(self._gradient(parameters, batch), batches, number)
        return self._cache[batch.stream]

    def mean(self, gradients: Sequence[Tensor]) -> Tensor:
        """Return the read-only mean (d,) of gradients (d,), summed in the given order.

        Raises:
            RunError: if it is not finite.
        """
        if self._mean is None or not _are_same_objects(self._mean[0], gradients):
            total = gradients[0].clone()
            for each in gradients[1:]:
                total += each
            if not isfinite(float(total.sum())) and not bool(torch.isfinite(total).all()):
                raise RunError(
                    "the mean of the gradients is not finite",
                    "without an attack, training has diverged: use a smaller learning rate",
                )
            self._mean = gradients, total.div_(len(gradients))
        return self._mean[1]

    @cached_property
    def classes(self) -> int:
        """The number of classes, if labels are integers from 0 on."""
        return int(self._gradient.data.y[: self._samples].max()) + 1

    def samples(self, batch: Batch) -> Data:
        """Return a batch's samples."""
        from quorate.tasks.data.samples import subset

        return subset(self._gradient.data, batch.indices)

    def gradient_on_samples(
        self, parameters: Tensor, batches: Sequence[Batch], number: int, samples: Data
    ) -> tuple[float, Tensor]:
        """Return the loss and gradient (d,) of a batch with its samples replaced by the given ones; see `gradient`."""
        gradient, batch = self._gradient, batches[number]
        batch = batch._replace(normalizers=gradient.normalize(parameters, batches))
        data, gradient.data = gradient.data, samples.with_device(gradient.data.device)
        try:
            result = gradient(parameters, batch._replace(indices=torch.arange(batch.size)))
        finally:
            gradient.data = data
        return _weight_by_batch_size(result, batches, number)


def _are_same_objects(some: Sequence[Tensor], others: Sequence[Tensor]) -> bool:
    """Return whether these are the same tensor objects, in the same order."""
    return len(some) == len(others) and all(one is other for one, other in zip(some, others, strict=True))


def _weight_by_batch_size(result: tuple[float, Tensor], batches: Sequence[Batch], number: int) -> tuple[float, Tensor]:
    """Scale the gradient in (loss, gradient) by its batch's size relative to the mean size of `batches`."""
    samples = sum(batch.size for batch in batches)
    share = batches[number].size * len(batches) / samples
    return result if share == 1 else (result[0], result[1] * share)
