"""A natural partition: all samples of a key, such as a writer, hospital or speaker, go to one worker."""

from __future__ import annotations

import heapq

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data
from quorate.tasks.partitions import divides, group_by_worker, require_workers


@divides("by_owner")
def natural(data: Data, size: int, rand: Rand) -> list[Tensor]:
    """Assign each key to a worker: the largest keys first, each to the worker with the fewest samples so far.

    Args:
        data: the training data, with a key.
        size: number of workers; with as many as keys, each worker has one key.
        rand: the random stream, which orders keys of equal size.

    Returns:
        Per worker sorted indices into the data.

    Raises:
        RecipeError: if there is no worker, if the data has no key, or if there are fewer keys than workers.

    Source:
        Graham, "Bounds on multiprocessing timing anomalies", SIAM Journal on Applied Mathematics 17(2), 1969: the
        largest shard is at most 4/3 of the optimum.
    """
    require_workers(data, size)
    if data.key is None:
        raise RecipeError(
            "`natural` divides by the key of a sample, but this task's data has none", 'name = "iid" in [partition]'
        )
    _, key, counts = data.key.unique(return_inverse=True, return_counts=True)
    if len(counts) < size:
        raise RecipeError(
            f"{size} workers need at least as many keys, but the data has {len(counts)}",
            f"use at most {len(counts)} workers",
        )
    shuffled = torch.randperm(len(counts), generator=rand.generator())
    load = [(0, worker) for worker in range(size)]
    owner_of_key = torch.empty(len(counts), dtype=torch.int64)
    for k in shuffled[counts[shuffled].argsort(descending=True, stable=True)].tolist():
        samples, worker = load[0]
        owner_of_key[k] = worker
        heapq.heapreplace(load, (samples + int(counts[k]), worker))
    return group_by_worker(owner_of_key[key], size)
