"""IID data: the samples are divided uniformly at random."""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.prng import Rand
from quorate.tasks import Data
from quorate.tasks.partitions import divides, group_by_worker, require_workers


@divides("at_random")
def iid(data: Data, size: int, rand: Rand) -> list[Tensor]:
    """Divide samples at random into shards whose sizes differ by at most one.

    Args:
        data: the training data.
        size: number of workers.
        rand: the random stream.

    Returns:
        Per worker sorted indices into the data.

    Raises:
        RecipeError: if there is no worker, or fewer samples than workers.
    """
    require_workers(data, size)
    return group_by_worker(torch.randperm(len(data), generator=rand.generator()) % size, size)
