"""The random numbers of an evaluation, which a variational autoencoder draws even in evaluation mode."""

from __future__ import annotations

from contextlib import AbstractContextManager

import torch

from quorate.core.global_generators import Drawn, seed_temporarily
from quorate.core.prng import Rand


def seed_evaluation(*names: str | int, device: torch.device | str = "cpu") -> AbstractContextManager[Drawn]:
    """Return a context in which torch's generators depend only on `names`, and which restores them on exit.

    The run's seed is left out, so that equal weights get equal metrics in every run.
    """
    return seed_temporarily(Rand(0).fold("evaluation", *names).seed, device)
