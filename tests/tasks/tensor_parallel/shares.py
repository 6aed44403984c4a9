"""The workers' shares of a tensor-parallel unit."""

from __future__ import annotations

import torch

from quorate.tasks.tensor_parallel import Share


def shares_of(make, weights=(3, 1, 2)):
    """Return each worker's share of a unit that `make` builds, with equal parameters."""
    found = []
    for rank in range(len(weights)):
        torch.manual_seed(0)
        found.append(make(Share(rank, weights)))
    return found
