"""Bucketing: updates are assigned to buckets at random, and the means of the buckets are aggregated.

Source: Karimireddy, He and Jaggi, "Byzantine-robust learning on heterogeneous datasets via bucketing", ICLR 2022,
algorithm 1. Means of several honest updates have a smaller variance than the updates, but f Byzantine updates affect up
to f buckets: with buckets of `size` updates, the breakdown point falls to about 1 / size of the aggregator's.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from quorate.core.prng import Rand
from quorate.exchange.aggregators import given
from quorate.exchange.aggregators.common.cache_blocks import compute_dtype, in_blocks
from quorate.exchange.aggregators.common.finite_rows import check_updates
from quorate.exchange.aggregators.common.order_statistics import average
from quorate.exchange.pre_aggregators import changes_rows


@given("rand")
@changes_rows(lambda n, size, **_: -(-n // max(1, size)))
def bucketing(updates: Tensor, *, size: int, rand: Rand) -> Tensor:
    """Return the means of buckets of updates.

    Args:
        updates: (n, d), of any float dtype; half precision is computed in float32. A row that is not finite makes its
            bucket not finite, which the aggregator leaves out.
        size: updates per bucket; the last one may have fewer.
        rand: the stream that assigns updates to buckets.

    Returns:
        (ceil(n / size), d), of the updates' dtype.

    Raises:
        ValueError: if there are no updates, or size is below 1.
    """
    check_updates("bucketing", updates)
    if size < 1:
        raise ValueError(f"bucketing needs a size of at least 1, got {size}")
    n, wide = len(updates), compute_dtype(updates)
    order = torch.randperm(n, generator=rand.fold("bucketing").generator(), device="cpu").tolist()
    buckets = [order[first : first + size] for first in range(0, n, size)]
    means = updates.new_empty(len(buckets), updates.shape[1])

    def work(blocks: Sequence[slice]) -> None:
        """Compute each bucket's mean for the given blocks of coordinates."""
        for block in blocks:
            columns = updates.detach()[:, block].unbind(0)
            out = torch.empty_like(columns[0], dtype=wide)
            for mean, bucket in zip(means[:, block].unbind(0), buckets, strict=True):
                average([columns[row] for row in bucket], out)
                mean.copy_(out)

    in_blocks(updates, work)
    return means


EXAMPLES = (partial(bucketing, size=2), partial(bucketing, size=3))
