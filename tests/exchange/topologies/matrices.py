"""The mixing matrices of a topology, and their properties."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from quorate.exchange.topologies import Topology
from quorate.exchange.topology_spectrum import _symmetric, find_components, matrices


def mixing_matrix(topology: Topology, size: int, step: int = 0) -> Tensor:
    """Return W of shape (size, size), float64: W[i, j] is the weight of j's parameters in the mean that i computes."""
    matrix = torch.zeros(size, size, dtype=torch.float64, device="cpu")
    for rank in range(size):
        for peer, weight in topology(rank, size, step):
            matrix[rank, peer] += weight
    return matrix


_STOCHASTIC = 1e-9


def is_connected(topology: Topology, size: int) -> bool:
    """Return whether every worker can reach every other one, along the edges of one period."""
    return len(find_components(matrices(topology, size), directed=True)) == 1


def symmetric(topology: Topology, size: int) -> bool:
    """Return whether the mixing matrix of every step of a period is symmetric."""
    return all(_symmetric(one) for one in matrices(topology, size))


def doubly_stochastic(topology: Topology, size: int) -> bool:
    """Return whether the mixing matrix of every step of a period is doubly stochastic."""
    return all(
        bool(np.all(abs(one.sum(axis=axis) - 1) < _STOCHASTIC)) for one in matrices(topology, size) for axis in (0, 1)
    )
