"""Weighted random sampling without replacement."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from quorate.core.prng import Rand
from quorate.federated.client_selection import ClientStatistics


def draw(candidates: Sequence[int], weights: Sequence[float], count: int, rand: Rand) -> list[int]:
    """Draw candidates one after another, each with a probability in proportion to its weight among the remaining ones.

    Args:
        weights: one non-negative weight per candidate; candidates of weight 0 come last, in order.
        count: number of candidates to draw; all are drawn if there are not that many.

    Returns:
        The candidates, in the order in which they were drawn.

    Source:
        Efraimidis and Spirakis, "Weighted random sampling with a reservoir", Information Processing Letters 97(5),
        2006, algorithm A: the keys are exponential times with these rates.
    """
    times = torch.empty(len(candidates), dtype=torch.float64).exponential_(generator=rand.generator())
    keys = times / torch.tensor(list(weights), dtype=torch.float64)
    order = keys.sort(stable=True).indices[:count].tolist()
    return [candidates[place] for place in order]


def estimate_sample_counts(candidates: Sequence[int], known: ClientStatistics) -> list[float]:
    """Return each candidate's number of samples, using the mean of the known counts where it is unknown."""
    reported = [known.samples[each] for each in candidates if each in known.samples]
    mean = sum(reported) / len(reported) if reported else 1.0
    return [known.samples.get(each, mean) for each in candidates]
