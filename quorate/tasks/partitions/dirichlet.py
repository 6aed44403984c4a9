"""Label skew: each class is divided among the workers in Dirichlet-distributed proportions.

Source: Yurochkin, Agarwal, Ghosh, Greenewald, Hoang and Khazaeni, "Bayesian nonparametric federated learning of
neural networks", ICML 2019, section 4. (Hsu, Qi and Brown, 2019, draw proportions of classes per worker instead.)
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data
from quorate.tasks.partitions import class_indices, divides, group_by_worker, require_workers


@divides("unevenly")
def dirichlet(data: Data, size: int, rand: Rand, *, alpha: float = 0.5) -> list[Tensor]:
    """Divide each class by proportions drawn from Dirichlet(alpha, ..., alpha).

    A worker without samples then gets one from the largest shard.

    Args:
        data: the training data; y holds class labels.
        size: number of workers.
        rand: the random stream.
        alpha: concentration: near 0 each class goes to one worker, for large alpha all workers get equal shares.

    Returns:
        Per worker sorted indices into the data.

    Raises:
        RecipeError: if there is no worker or fewer samples than workers, if y does not hold class labels, or if alpha
            is not a positive, finite number.
    """
    require_workers(data, size)
    label = class_indices(data, "dirichlet")
    if not 0 < alpha < math.inf:
        raise RecipeError(f"`alpha` is a positive, finite number; got {alpha}", "alpha = 0.5")
    generator, random = rand.fold("order").generator(), np.random.default_rng(rand.fold("proportions").seed)
    owner = torch.empty(len(data), dtype=torch.int64)
    for k in range(int(label.max()) + 1):
        index = (label == k).nonzero()[:, 0]
        index = index[torch.randperm(len(index), generator=generator)]
        ends = np.rint(len(index) * np.cumsum(_sample_dirichlet(random, size, alpha))).astype(np.int64)
        owner[index] = torch.from_numpy(np.searchsorted(ends[:-1], np.arange(len(index)), side="right"))
    counts = owner.bincount(minlength=size)
    for worker in (counts == 0).nonzero()[:, 0].tolist():
        largest = int(counts.argmax())
        candidates = (owner == largest).nonzero()[:, 0]
        owner[candidates[int(torch.randint(len(candidates), (), generator=generator))]] = worker
        counts[largest] -= 1
        counts[worker] += 1
    return group_by_worker(owner, size)


def _sample_dirichlet(random: np.random.Generator, size: int, alpha: float) -> np.ndarray:
    """Draw from Dirichlet(alpha, ..., alpha) via the logarithms of gamma variates.

    Gamma(alpha) is Gamma(alpha + 1) times U^(1 / alpha). Logarithms avoid that all variates underflow to 0 for small
    alpha.
    """
    log = np.log(random.standard_gamma(min(alpha, 1e12) + 1, size)) + np.log(1 - random.random(size)) / max(
        alpha, 1e-12
    )
    share: np.ndarray = np.exp(log - log.max())
    share /= share.sum()
    return share
