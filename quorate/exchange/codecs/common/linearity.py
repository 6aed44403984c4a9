"""Finds out by trial whether the messages of a codec that does not declare it can be summed before decoding.

A short trial decides between summing and gathering, before the model is known. A codec may treat short updates
differently, or fail on them. So the trial is repeated with the real length where messages are first summed.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

from quorate.core.global_generators import preserve_rng_state
from quorate.core.messages import require
from quorate.core.prng import Rand, StepContext

_ENTRIES = 1024
_AFFORDABLE_ENTRIES = 1 << 22  # longer updates are tried only if the codec needs their length
_STEPS = (0, 100_003)  # the second is after any warm-up
_TOLERANCE = 0.02  # of the sum's norm; rounding to bfloat16 stays below it


def is_found_nonlinear(codec: Any) -> bool:
    """Return whether the sum of two short messages decodes to something else than the sum of their decoded values."""
    with preserve_rng_state("cpu"):
        return any(_is_linear(codec, torch.zeros(_ENTRIES, device="cpu"), step) is False for step in _STEPS)


def require_linear(codec: Any, like: Tensor) -> None:
    """Raise `Incompatible` if a trial shows that the messages of updates like this one (d,) can't be summed."""
    for step in _STEPS:
        is_linear = _is_linear(codec, like[:_AFFORDABLE_ENTRIES], step)
        if is_linear is None and len(like) > _AFFORDABLE_ENTRIES:
            is_linear = _is_linear(codec, like, step)
        require(
            is_linear is not False,
            f"the messages of {codec} would be summed before decoding, which changes them for {len(like):,} entries",
            "give the codec the method `def wire(self, before): return dataclasses.replace(before, summable=False)`",
        )


def _is_linear(codec: Any, like: Tensor, step: int) -> bool | None:
    """Return whether two random messages can be summed; None if the codec fails on a single one."""
    rand = Rand(0)
    generator = rand.generator()
    expected = torch.zeros_like(like)
    heads = []
    try:
        codec = deepcopy(codec)  # it may cache something of its first update
        for rank, scale in enumerate((0.1, 0.3)):
            update = torch.randn(len(like), generator=generator, device="cpu").mul_(scale).to(like)
            at = StepContext(step, rank, 2, rand)
            head, side, _ = codec.encode(update, codec.init(like), at)
            expected += codec.decode(head.clone(), side, like, at)
            heads.append(head)
    except Exception:  # it may need the model's size; the run reports any other failure
        return None
    try:
        found = codec.decode(heads[0] + heads[1], side, like, at)  # a worker keeps its own side information
    except Exception:  # such as heads of different lengths
        return False
    return bool((found - expected).norm() <= _TOLERANCE * expected.norm())
