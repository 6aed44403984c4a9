"""Quantity skew: workers have different amounts of data, all drawn from the same distribution."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data
from quorate.tasks.partitions import divides, group_by_worker, require_workers


@divides("unevenly")
def by_size(
    data: Data, size: int, rand: Rand, *, sizes: tuple[float, ...] | None = None, exponent: float = 1.0
) -> list[Tensor]:
    """Divide the samples at random into shards of given proportions, each of at least one sample.

    Args:
        data: the training data.
        size: number of workers.
        rand: the random stream.
        sizes: (size,), the relative sizes of the shards, in the order of the ranks.
        exponent: without `sizes`, the shard of rank r is proportional to (r + 1)^-exponent; 0 makes all equal.

    Returns:
        Per worker sorted indices into the data. Sizes are rounded by largest remainders, so that proportions that
        give whole numbers are met exactly.

    Raises:
        RecipeError: if there is no worker or fewer samples than workers, if there is not one positive, finite size
            per worker, or if the exponent is negative or not finite.
    """
    require_workers(data, size)
    if sizes is not None and len(sizes) != size:
        raise RecipeError(
            f"`by_size` needs one size per worker, {size}; got {len(sizes)}", "leave out `sizes` for a power law"
        )
    if sizes is not None and not all(0 < part < math.inf for part in sizes):
        raise RecipeError(
            f"`sizes` are positive, finite numbers; got {list(sizes)}", "leave out `sizes` for a power law"
        )
    if not 0 <= exponent < math.inf:
        raise RecipeError(f"`exponent` is a finite number, at least 0; got {exponent}", "exponent = 1.0")
    weights = sizes if sizes is not None else tuple((rank + 1.0) ** -exponent for rank in range(size))
    counts = _apportion_samples(len(data), torch.tensor(weights, dtype=torch.float64))
    owner = torch.empty(len(data), dtype=torch.int64)
    owner[torch.randperm(len(data), generator=rand.generator())] = torch.arange(size).repeat_interleave(counts)
    return group_by_worker(owner, size)


def _apportion_samples(n: int, weights: Tensor) -> Tensor:
    """Divide n samples in proportion to the weights, by largest remainders.

    An empty shard takes one sample from the largest shard.
    """
    weights = weights / weights.max()
    ideal = n * (weights / weights.sum())
    counts = ideal.long()
    order = (counts - ideal).argsort(stable=True)
    counts[order[: n - int(counts.sum())]] += 1
    for worker in (counts == 0).nonzero()[:, 0].tolist():
        counts[counts.argmax()] -= 1
        counts[worker] += 1
    return counts
