"""Sampling for elastic training: each sample of an epoch is used once, even if workers join or leave.

All workers share one cursor into an endless sequence: a new random order of all samples per epoch, without gaps between
epochs. In a step, the members take consecutive slices, in the order of their ranks. Only completed steps move the
cursor.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError, RunError
from quorate.core.prng import Rand
from quorate.tasks import Task
from quorate.tasks.data import epoch_order
from quorate.tasks.partitions import require_samples
from quorate.training.gradient import Batch
from quorate.training.training import Training


class ElasticSampler:
    """Assigns samples to ranks, as a function of the steps done since the last change of membership.

    Args:
        samples: n, the number of training samples.
        rand: the random stream of the epochs' orders.
        weights: sampling weights (n,); None: each sample is drawn once per epoch.
    """

    def __init__(self, samples: int, rand: Rand, weights: Tensor | None = None) -> None:
        self._samples, self._rand, self._drawn = samples, rand, weights
        self._order: tuple[int, Tensor] | None = None
        self._step, self._position = 0, 0
        self._sizes: tuple[int, ...] = (1,)

    def divide(self, step: int, position: int, sizes: Sequence[int]) -> None:
        """Reassign the samples after a change of membership, continuing from the given step and position.

        Args:
            step: number of completed steps.
            position: number of samples used in those steps.
            sizes: the batch size of each rank.
        """
        self._step, self._position, self._sizes = step, position, tuple(sizes)

    @property
    def weights(self) -> tuple[float, ...] | None:
        """Each rank's fraction of a step's samples; they sum to 1. None if all are equal."""
        total = sum(self._sizes)
        return None if len(set(self._sizes)) == 1 else tuple(size / total for size in self._sizes)

    def position(self, step: int) -> int:
        """Return the number of samples used in the first `step` steps."""
        return self._position + (step - self._step) * sum(self._sizes)

    def slice(self, rank: int, step: int) -> Tensor:
        """Return the indices (b,) of a rank's batch in a step, counted from 0."""
        first = self.position(step) + sum(self._sizes[:rank])
        last = first + self._sizes[rank]
        pieces = []
        while first < last:
            epoch, offset = divmod(first, self._samples)
            piece = self.order(epoch)[offset : offset + last - first]
            pieces.append(piece)
            first += len(piece)
        return pieces[0] if len(pieces) == 1 else torch.cat(pieces)

    def order(self, epoch: int) -> Tensor:
        """Return the random order (n,) of an epoch."""
        if self._order is None or self._order[0] != epoch:
            generator = self._rand.fold("order", epoch).generator()
            self._order = epoch, epoch_order(self._samples, generator, self._drawn)
        return self._order[1]


class ElasticTraining(Training):
    """A task prepared for elastic workers, each of which has access to all training data.

    Args:
        task: the model, its loss and data.
        rand: the run's random stream.
        batch: samples per worker and step, unless a worker has a batch size of its own; "full": all data, divided.
    """

    has_common_batches = False

    def __init__(self, task: Task, rand: Rand, batch: int | Literal["full"]) -> None:
        """Prepare the task with all training data in one shard, and create the `ElasticSampler` for its batches."""
        super().__init__(task, lambda data, size, rand: [torch.arange(len(data))], 1, rand)
        self._batch = batch
        self.last_batch: int | None = None
        """The step of the last batch that the program requested; None if there was none."""
        self.cursor = ElasticSampler(len(task.train), rand.fold("cursor"), task.train.sampling_weights)

    def __copy__(self) -> ElasticTraining:
        """Return a shallow copy with its own sampler."""
        copied = object.__new__(type(self))
        copied.__dict__ |= self.__dict__ | {"cursor": deepcopy(self.cursor)}
        return copied

    def samples_used(self, step: int) -> int:
        """Return the number of samples used in the first `step` steps."""
        return self.cursor.position(step)

    def divide(self, step: int, position: int, own: Sequence[int]) -> None:
        """Reassign the samples after a change of membership; see `ElasticSampler.divide`.

        Args:
            own: the batch size of each rank that trains; 0 for the recipe's.

        Raises:
            RecipeError: if the recipe uses full batches, but a worker has a batch size of its own.
        """
        if self._batch == "full":
            if any(own):
                raise RecipeError(
                    'with batch = "full", the data is divided evenly among the workers', "leave out --batch"
                )
            samples, n = len(self.task.train), len(own)
            require_samples(self.task.train, n)
            sizes = [samples // n + (rank < samples % n) for rank in range(n)]
        else:
            sizes = [size or self._batch for size in own]
        self.cursor.divide(step, position, sizes)
        self.size, self.weights, self._sizes, self.last_batch = len(own), self.cursor.weights, sizes, None

    def batch(self, rank: int, step: int, size: int | Literal["full"]) -> Batch:
        """Return a worker's batch of a step, counted from 0.

        Raises:
            RunError: if the program requests another batch size than its setting `batch`.
        """
        if size != self._batch:
            raise RunError(
                f"an elastic run assigns samples by the program's setting `batch`, which is {self._batch}, but the"
                f" program requested a batch of {size}",
                "pass the setting `batch` to `training.batch`",
            )
        self.last_batch = step
        return self._make_batch(rank, step, size)

    def _make_batch(self, rank: int, step: int, size: int | Literal["full"]) -> Batch:
        """Return a worker's batch for a step from the elastic sampler, ignoring `size`."""
        return Batch(self.cursor.slice(rank, step), self._sizes[rank], ("forward", rank, step), self.rand)

    def _batch_size(self, rank: int, size: int | Literal["full"]) -> int:
        """Return the batch size that is currently assigned to a worker, ignoring `size`."""
        return self._sizes[rank]

    def divided_batch(self, rank: int, step: int, sizes: Sequence[int], drawn: Sequence[int]) -> Batch:
        """Always raise, since in an elastic run the engine assigns the samples, not the program.

        Raises:
            RecipeError: with what to write instead.
        """
        raise RecipeError(
            "this program divides the samples by itself, but in an elastic run, the engine has to assign them",
            'name = "synchronous_sgd" in [program], without `load_balancing`; workers that join may have `--batch`',
        )
