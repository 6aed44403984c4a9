"""Finds where neighbouring parameters have very different learning rates; see `Layout.rate_changes`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from math import inf

import torch
from torch import Tensor

_RATIO = 16  # up to which the slower parameters lose no more than their changes of about two rounds


def find_rate_changes(parameters: Collection[Tensor], optimizers: Sequence[torch.optim.Optimizer]) -> list[int]:
    """Return the positions of the parameters whose rate is far from one of those since the previous position."""
    positions = set()
    for key in ("lr", "initial_lr"):  # a scheduler's warm-up may have set all of `lr` to 0
        rates: dict[int, float] = {}
        for group in (each for optimizer in optimizers for each in optimizer.param_groups):
            rates |= dict.fromkeys(map(id, group["params"]), float(group.get(key) or group.get("lr") or 0))
        positions.update(_find_jumps(rates[id(each)] for each in parameters))
    return sorted(positions)


def _find_jumps(rates: Iterable[float]) -> list[int]:
    positions = []
    least, most = inf, 0.0
    for position, rate in enumerate(rates):
        if not rate:
            continue
        least = min(least, rate)
        most = max(most, rate)
        if most > _RATIO * least:
            positions.append(position)
            least = most = rate
    return positions
