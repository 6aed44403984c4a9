"""Turns samples of the workers' changes into their agreement, and that into a correlation."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

import torch
from torch import Tensor


class Measured(NamedTuple):
    """The changes of a round.

    Args:
        agreement: The squared length of the mean of their directions: 1 if they are parallel, 1 / n if independent.
        square: The squared length of a typical one; 0 if nothing has changed.
        workers: Their number, or that of equally weighted ones with the same noise; 0 for all workers.
    """

    agreement: float
    square: float
    workers: float = 0.0

    @classmethod
    def add_up(cls, results: Sequence[Tensor], workers: float = 0.0) -> Measured:
        """Combine the results of `measure_samples`."""
        pairs = [each.tolist() for each in results]
        square = sum(each[1] for each in pairs)
        if not 0 < square < inf:
            return cls(1.0, 0.0, workers)
        return cls(sum(each[0] for each in pairs) / square, square, workers)

    @classmethod
    def join(cls, agreements: Sequence[float], squares: Sequence[float], workers: float = 0.0) -> Measured:
        """Combine the measurements of several parts of the model."""
        pairs = zip(agreements, squares, strict=True)
        rows = torch.tensor([[each * square, square] for each, square in pairs], dtype=torch.float64, device="cpu")
        return cls.add_up(rows.unbind(), workers)


def measure_samples(rows: Tensor, weights: Sequence[float], stride: int) -> Tensor:
    """Return the weighted agreement of a part of the model and its weight (2,), which add up over parts.

    Only directions and the median length count, so that a liar has no more influence than its share.

    Args:
        rows: One entry in `stride` of each worker's change (n, k), in float64 and in host memory.
        weights: The workers' weights.
    """
    lengths = torch.linalg.vector_norm(rows, dim=1)
    counted: Tensor = torch.tensor(weights, dtype=torch.float64, device="cpu") * (lengths > 0)
    if not counted.any():
        return counted.new_zeros(2)
    shares = counted / counted.sum()
    mean = (rows * (shares / lengths).nan_to_num_(0.0)[:, None]).sum(0)
    agreement = torch.linalg.vector_norm(mean).square().clamp(min=shares.square().sum())
    weight = stride * lengths.median().square()
    return torch.stack([agreement * weight, weight])


def find_correlation(agreement: float, workers: float, fidelity: float, processes: float = 1) -> float:
    """Return the correlation of two processes' exact changes, given the agreement of more than one decoded change.

    Args:
        fidelity: The share of a correlation that the codec keeps.
        processes: Those of which each worker's change is the mean. It has less noise, and so a higher correlation.
    """
    decoded = (agreement * workers - 1) / (workers - 1)
    of_workers = min(1.0, max(0.0, decoded / fidelity))
    return of_workers / (processes - (processes - 1) * of_workers)
