"""The client's half of training with gradients: a request names samples, and the reply is the mean gradient over them.

All clients hold the same training data. It is shuffled anew in each epoch, one epoch after the other, and a request
names a range of this endless order. So no two requests share a sample of an epoch, and whoever has the data can
recompute a reply.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.prng import Rand
from quorate.core.trees import Tree
from quorate.federated.algorithms import Averaging, Outcome, Work
from quorate.federated.local import Local

FIRST, SAMPLES = "first", "samples"
"""Keys in a request's `numbers`: the start of its range, and its sample count; a reply repeats the count."""
_FARTHEST = 2.0**53  # up to which a float holds whole numbers


@dataclass(frozen=True)
class SampleGradient(Averaging):
    """Compute the mean gradient over a request's samples, at the parameters sent with the request.

    Args:
        largest: maximum number of samples per request.
    """

    largest: int

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Compute the gradient in batches, without any step."""
        first, count = local.numbers.get(FIRST, 0.0), local.numbers.get(SAMPLES, 1.0)
        if not (0 <= first < _FARTHEST and 1 <= count <= self.largest and first % 1 == count % 1 == 0):
            raise RunError(
                f"the server asks for {count:g} samples from {first:g} on, but a request has 1 to {self.largest}",
                "start server and clients with the same recipe",
            )
        chosen = shuffled_range(local.shard, int(first), int(count), local.rand)
        trained = yield local.accumulation(given["parameters"], chosen)
        gradient = trained.gradient
        if gradient is None:  # nothing was computed, as the request was only to be measured
            gradient = given["parameters"].new_zeros(()).expand(given["parameters"].shape)
        return Outcome({}, {"update": gradient}, {SAMPLES: count})


def shuffled_range(samples: Tensor, first: int, count: int, rand: Rand) -> Tensor:
    """Return `count` samples, from position `first`, of an endless stream that reshuffles `samples` (n,) each epoch."""
    n, pieces = len(samples), list[Tensor]()
    end = first + count
    while first < end:
        epoch, offset = divmod(first, n)
        pieces.append(_epoch_permutation(rand, n, epoch)[offset : offset + end - first])
        first += len(pieces[-1])
    return samples[torch.cat(pieces)]


@lru_cache(maxsize=2)
def _epoch_permutation(rand: Rand, n: int, epoch: int) -> Tensor:
    return torch.randperm(n, generator=rand.fold("samples", epoch).generator())
