"""Clipping: a client's update is scaled down to a maximum norm, which may track a quantile of the norms.

Source: McMahan, Ramage, Talwar and Zhang, "Learning differentially private recurrent language models", ICLR 2018,
section 2 (flat clipping); Andrew, Thakkar, McMahan and Ramaswamy, "Differentially private learning with adaptive
clipping", NeurIPS 2021, algorithm 1.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.privacy.differential.randomness import Randomness, normal

_ROUNDING = 1 - 2.0**-20  # of the entries of a shortened update
_RATE = 0.2  # eta_C, the paper's for all of its tasks
_SHARE = 0.05  # of the clients of a round: the standard deviation of the noisy count


def joint_norm(updates: Iterable[Tensor]) -> float:
    """Return the Euclidean norm of all tensors of an update together."""
    return math.sqrt(sum(float(torch.linalg.vector_norm(update, dtype=torch.float64)) ** 2 for update in updates))


def clip_factor(norm: float, clip_norm: float) -> float:
    """Return the factor, at most 1, that scales an update with the given norm down to `clip_norm`."""
    return 1.0 if norm <= clip_norm else clip_norm / norm * _ROUNDING


@dataclass(frozen=True)
class AdaptiveClipping:
    """Moves the clipping norm towards a quantile of the norms, using a noisy count of the unclipped updates.

    The count is private too, and uses a part of the privacy budget: the sum of the updates gets `sum_multiplier`, a
    little more than `noise_multiplier`, and both together cost as much as the sum alone with `noise_multiplier`.

    Args:
        quantile: the target quantile gamma of the norms; 0.5 for the median.
        noise_multiplier: the overall noise multiplier z of a round.
        clients: expected number of clients per round, which must not depend on the data.
    """

    quantile: float
    noise_multiplier: float
    clients: float

    @property
    def count_deviation(self) -> float:
        """The standard deviation of the count's noise: 5 % of the clients, or z, if that is more."""
        return max(_SHARE * self.clients, self.noise_multiplier) if self.noise_multiplier else 0.0

    @property
    def sum_multiplier(self) -> float:
        """The noise multiplier of the sum of the updates: (z^-2 - (2 sigma_b)^-2)^(-1/2)."""
        if not self.noise_multiplier:
            return 0.0
        return 1 / math.sqrt(self.noise_multiplier**-2 - (2 * self.count_deviation) ** -2)

    def next(self, clip_norm: float, whole: int, received: int, random: Randomness) -> float:
        """Return the clipping norm of the next round.

        Args:
            clip_norm: the clipping norm of this round.
            whole: number of updates whose norm did not exceed it.
            received: number of updates. Each counts 1/2 or -1/2, so that one client changes the sum by 1/2 only.
        """
        count = whole - received / 2 + self.count_deviation * float(normal(1, random)[0])
        share = min(1.0, max(0.0, count / self.clients + 0.5))
        return clip_norm * math.exp(-_RATE * (share - self.quantile))
