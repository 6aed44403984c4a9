"""Finds out by trial whether the messages of a codec that does not declare it can be summed before decoding."""

from __future__ import annotations

from typing import Any

import torch

from quorate.core.global_generators import preserve_rng_state
from quorate.core.prng import Rand, StepContext

_ENTRIES = 1024
_TOLERANCE = 0.02  # of the sum's norm; rounding to bfloat16 stays below it


def is_found_nonlinear(codec: Any) -> bool:
    """Return whether the sum of two trial messages decodes to something else than the sum of their decoded values."""
    rand = Rand(0)
    updates = torch.randn(2, _ENTRIES, generator=rand.generator()) * torch.tensor([[0.1], [0.3]])
    like = updates[0]
    expected = torch.zeros_like(like)
    heads = []
    try:
        with preserve_rng_state("cpu"):
            for rank, update in enumerate(updates):
                at = StepContext(0, rank, 2, rand)
                head, side, _ = codec.encode(update.clone(), codec.init(like), at)
                expected += codec.decode(head.clone(), side, like, at)
                heads.append(head)
    except Exception:  # it may need the model's size; the run reports any other failure
        return False
    try:
        found = codec.decode(heads[0] + heads[1], side, like, at)  # a worker keeps its own side information
    except Exception:  # such as heads of different lengths
        return True
    return bool((found - expected).norm() > _TOLERANCE * expected.norm())
