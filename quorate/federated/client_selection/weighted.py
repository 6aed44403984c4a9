"""Weighted random selection: probabilities in proportion to the clients' samples, without replacement.

Use it with an algorithm that weights all clients equally: otherwise clients would be weighted by the square of their
samples.

Source: Li, Huang, Yang, Wang and Zhang, "On the convergence of FedAvg on non-IID data", ICLR 2020, scheme I, there with
replacement.
"""

from __future__ import annotations

from collections.abc import Sequence

from quorate.core.prng import Rand
from quorate.federated.client_selection import ClientStatistics
from quorate.federated.client_selection.common.draw import draw, estimate_sample_counts


def weighted(candidates: Sequence[int], count: int, rand: Rand, known: ClientStatistics) -> list[int]:
    """Select candidates with probability proportional to their sample counts; an unknown count is taken as the mean."""
    return sorted(draw(candidates, estimate_sample_counts(candidates, known), count, rand))


weighted.selects_by = "samples"  # type: ignore[attr-defined]
