"""The shards of the training data, one per worker, and the order of samples in each epoch."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from typing import Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data
from quorate.tasks.data import epoch_order
from quorate.tasks.partitions import Partition


class DataShards:
    """The training data, divided among workers.

    Args:
        data: the training data.
        partition: the function that divides the data among the workers.
        size: number of workers.
        rand: the run's random stream.

    Raises:
        RecipeError: if the partition does not support this number of workers.
    """

    def __init__(self, data: Data, partition: Partition, size: int, rand: Rand) -> None:
        """Partition the sample indices among `size` workers, and compute each worker's fraction of the samples."""
        if size < 1:
            raise RecipeError(f"a run needs at least one worker, got {size}", "use `--simulate 8`")
        self._rand = rand
        whole = [torch.arange(len(data))] * size  # nothing to divide
        self.shards: list[Tensor] = whole if data.absent else partition(data, size, rand.fold("partition"))
        self.sizes = [len(shard) for shard in self.shards]
        self.weights: Sequence[float] | None = None
        """Each worker's fraction of the samples; they sum to 1. None if all are equal."""
        if len(set(self.sizes)) > 1:
            self.weights = tuple(count / sum(self.sizes) for count in self.sizes)
        drawn = data.sampling_weights
        self._drawn = None if drawn is None else [drawn[shard] for shard in self.shards]
        self._epochs: dict[int, tuple[int, Tensor]] = {}

    def with_shards(self, shards: Sequence[Tensor]) -> DataShards:
        """Return a copy that uses the given shards, which must have the same sizes as the current ones."""
        replaced = copy(self)
        replaced.shards, replaced._epochs = list(shards), {}
        return replaced

    def indices(self, rank: int, step: int, size: int | Literal["full"]) -> Tensor:
        """Return the indices (b,) of a worker's batch in a step, counted from 0.

        Each epoch has a new random order, and batches may span two epochs. A worker with fewer samples than `size` uses
        all of them; "full" is all samples of the worker in the order of the data. With the data's sampling weights, an
        epoch repeats some samples and lacks others.

        Raises:
            RecipeError: if size is less than 1.
        """
        if size != "full" and size < 1:
            raise RecipeError(
                f'`batch` is the number of samples per worker and step, at least 1, or "full"; got {size}', "batch = 32"
            )
        return self.shards[rank] if size == "full" else self.next_indices(rank, step * size, size)

    def next_indices(self, rank: int, drawn: int, size: int) -> Tensor:
        """Return the indices (b,) of a worker's next samples; see `indices`.

        Args:
            drawn: the number of samples that the worker has already drawn.
        """
        shard, samples = self.shards[rank], self.sizes[rank]
        if size >= samples:
            return shard
        if shard.stride() == (0,):  # one repeated index: only the count of another organisation's samples is known
            return shard[:size]
        first, last = drawn, drawn + size
        pieces = []
        while first < last:
            epoch, offset = divmod(first, samples)
            piece = self._shuffled_shard(rank, epoch)[offset : offset + last - first]
            pieces.append(piece)
            first += piece.shape[0]
        return pieces[0] if len(pieces) == 1 else torch.cat(pieces)

    def _shuffled_shard(self, rank: int, epoch: int) -> Tensor:
        """Return a worker's sample indices in the random order of an epoch; the latest epoch is cached."""
        cached = self._epochs.get(rank)
        if cached is None or cached[0] != epoch:
            shard, generator = self.shards[rank], self._rand.fold("batch", rank, epoch).generator()
            weights = None if self._drawn is None else self._drawn[rank]
            cached = epoch, shard[epoch_order(len(shard), generator, weights)]
            self._epochs[rank] = cached
        return cached[1]
