"""Partitions of the training data among workers, IID or not: each sample belongs to exactly one worker.

A partition is a function in a file of the same name, `(data, size, rand, *, ...) -> indices`: one sorted, non-empty
integer tensor per worker; together they contain every sample once.

Keys:
    seed: the partition's own seed, so that runs with different seeds use the same partition; by default the run's seed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data, Task
from quorate.tasks.data.samples import subset

Partition = Callable[[Data, int, Rand], list[Tensor]]


def divides[Function: Callable[..., list[Tensor]]](
    how: Literal["at_random", "unevenly", "by_owner"],
) -> Callable[[Function], Function]:
    """Return a decorator that declares how a partition divides the data.

    Args:
        how: "at_random": into equal random shards, so a run may move samples between workers. "unevenly": by any
            other rule for rows. With both, a table's groups stay together. "by_owner": each key goes to one worker.
    """

    def declare(partition: Function) -> Function:
        """Store the declaration in the partition's `divides` attribute."""
        partition.divides = how  # type: ignore[attr-defined]
        return partition

    return declare


def with_seed(partition: Partition, seed: int) -> Partition:
    """Return the partition fixed to this seed, so that it is the same whatever the run's seed."""
    return partial(_with_stream, partition, Rand(seed).fold("partition"))


def _with_stream(partition: Partition, own: Rand, data: Data, size: int, rand: Rand) -> list[Tensor]:
    """Call the partition with the fixed random stream `own`, ignoring the run's `rand`."""
    return partition(data, size, own)


def without_seed(partition: Partition) -> Partition:
    """Return the bare partition function, unwrapped from its bound settings and from `with_seed`."""
    while isinstance(partition, partial):
        partition = partition.args[0] if partition.func is _with_stream else partition.func
    return partition


def keep_groups(partition: Partition, task: Task) -> Partition:
    """Return a partition that divides a task's groups instead of its rows. A group has the label of its first row.

    A client measures the model on rows that it holds out. If other clients trained on further rows of the same people,
    these measures would be too good. A natural partition, and one that declares nothing, are unchanged.
    """
    records = task.records
    if records is None or not records.schema.has_groups or len(records.train) != len(task.train):
        return partition
    if getattr(without_seed(partition), "divides", None) not in ("at_random", "unevenly"):
        return partition
    return partial(_divide_groups, partition, records.train.person)


def _divide_groups(partition: Partition, person: NDArray[np.int64], data: Data, size: int, rand: Rand) -> list[Tensor]:
    """Return each worker's row indices, applying `partition` to whole groups of rows with equal `person`."""
    _, first, group = np.unique(person, return_index=True, return_inverse=True)
    if 0 < len(first) < size:
        raise RecipeError(
            f"{size} workers can't share the {len(first)} groups of the training data: each needs at least one",
            f"use at most {len(first)} workers, or name the column with people's ids as `group` in [task]",
        )
    owner = torch.empty(len(first), dtype=torch.int64)
    for worker, groups in enumerate(partition(subset(data, torch.from_numpy(first)), size, rand)):
        owner[groups] = worker
    return group_by_worker(owner[torch.from_numpy(group)], size)


def require_samples(data: Data, size: int) -> None:
    """Validate that there are at least as many samples as workers.

    Raises:
        RecipeError: if a worker would have no sample.
    """
    if not len(data):
        raise RecipeError(
            "the task has no training samples",
            "check that its file has samples, and that no filter removes all of them",
        )
    if len(data) < size:
        raise RecipeError(
            f"{size} workers can't share {len(data)} training samples: each needs at least one",
            f"use at most {len(data)} workers",
        )


def require_workers(data: Data, size: int) -> None:
    """Validate that the number of workers is between 1 and the number of samples.

    Raises:
        RecipeError: if there is no worker, or a worker would have no sample.
    """
    if size < 1:
        raise RecipeError(f"samples are divided among at least 1 worker; got {size}", "use at least 1 worker")
    require_samples(data, size)


def class_indices(data: Data, name: str) -> Tensor:
    """Return the class of each sample, (n,), int64, numbered from 0 in the order of the labels.

    Args:
        data: the training data.
        name: the partition's name, for the error message.

    Raises:
        RecipeError: if the targets are not one integer per sample.
    """
    if data.y.dim() != 1 or data.y.is_floating_point() or data.y.is_complex():
        raise RecipeError(
            f"`{name}` divides by class label, but the targets are {data.y.dtype} of shape {tuple(data.y.shape)}",
            'name = "iid" in [partition]',
        )
    classes: Tensor = data.y.unique(return_inverse=True)[1]
    return classes


def group_by_worker(owner: Tensor, size: int) -> list[Tensor]:
    """Return the sorted indices of each worker's samples.

    Args:
        owner: (n,), int64, the worker of each sample, in 0 ... size - 1.
        size: number of workers.
    """
    counts = owner.bincount(minlength=size).tolist()
    return list(owner.argsort(stable=True).split(counts))
