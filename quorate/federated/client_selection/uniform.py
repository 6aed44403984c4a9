"""Uniform random selection: every subset of the candidates of the same size is equally likely.

Source: McMahan et al., "Communication-efficient learning of deep networks from decentralized data", AISTATS 2017,
algorithm 1 (a random set of m clients).
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from quorate.core.prng import Rand
from quorate.federated.client_selection import ClientStatistics


def uniform(candidates: Sequence[int], count: int, rand: Rand, known: ClientStatistics) -> list[int]:
    """Select `count` candidates uniformly at random, without replacement."""
    order = torch.randperm(len(candidates), generator=rand.generator())[:count].tolist()
    return sorted(candidates[place] for place in order)
