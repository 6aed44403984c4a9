"""Label skew by sorted shards: the "pathological" non-IID partition, in which a worker has only a few classes.

Source: McMahan, Moore, Ramage, Hampson and Aguera y Arcas, "Communication-efficient learning of deep networks from
decentralized data", AISTATS 2017, section 3.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data
from quorate.tasks.partitions import class_indices, divides, group_by_worker, require_workers


@divides("unevenly")
def shards(data: Data, size: int, rand: Rand, *, per_worker: int = 2) -> list[Tensor]:
    """Sort samples by label, cut them into equal shards, and assign some of these to each worker at random.

    Args:
        data: the training data; y holds class labels.
        size: number of workers.
        rand: the random stream.
        per_worker: shards per worker, roughly the number of its classes. Sizes of shards differ by at most one.

    Returns:
        Per worker sorted indices into the data.

    Raises:
        RecipeError: if there is no worker, if y does not hold class labels, or if there are fewer samples than shards.
    """
    require_workers(data, size)
    label, number = class_indices(data, "shards"), size * per_worker
    if per_worker < 1:
        raise RecipeError(
            f"`per_worker` is the number of shards per worker, at least 1; got {per_worker}", "per_worker = 2"
        )
    if number > len(data):
        raise RecipeError(
            f"{size} workers with {per_worker} shards each need at least {number} samples, but there are {len(data)}",
            f"per_worker = {len(data) // size}",
        )
    holder = torch.randperm(number, generator=rand.generator()) % size
    owner = torch.empty(len(data), dtype=torch.int64)
    for worker, shard in zip(holder.tolist(), label.argsort(stable=True).tensor_split(number), strict=True):
        owner[shard] = worker
    return group_by_worker(owner, size)
