"""A worker's own measurement of how its data differ, since the server can't compare masked changes."""

from __future__ import annotations

from collections import deque

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.flat_views import FlatView
from quorate.programs.local_steps.skew import LAG, find_skew
from quorate.programs.rounds.coding import Change
from quorate.programs.rounds.messages import (
    Update,
)

_SAMPLED = 4096  # entries
_WINDOW = 8  # steps whose changes are added up, at least


class OwnSkew:
    """Compares this worker's changes with those of the common parameters (d,), under one pace."""

    def __init__(self, common: Tensor) -> None:
        self._stride = len(common) // _SAMPLED | 1
        self._common = common
        self._before = self._sample_common()
        self._own = torch.zeros_like(self._before)
        self._began: int | None = None
        self._windows: deque[tuple[int, Tensor]] = deque(maxlen=LAG)  # each with the steps made by its end

    def _sample_common(self) -> Tensor:
        if isinstance(self._common, FlatView):
            return self._common.sample(self._stride, len(self._common))
        return self._common[:: self._stride].clone()

    def add(self, change: Change) -> None:
        """Take a change that is now in the common model."""
        for bucket, message, context in change.iterate():
            first = -(-bucket.place.start // self._stride)
            sampled = bucket.decode(message, context)[first * self._stride - bucket.place.start :: self._stride]
            self._own[first : first + len(sampled)] += sampled

    def end_cycle(self, update: Update) -> float | None:
        """Return a result of `find_skew`, if a new one is due."""
        began = self._began
        if began is not None and update.made < began + _WINDOW:
            return None
        now = self._sample_common()
        own, mean = functional.normalize(torch.stack([self._own, now - self._before]), eps=1e-30)
        self._began = update.made
        self._own.zero_()
        self._before = now
        if began is None:  # that cycle was incomplete
            return None
        apart = own - own.dot(mean) * mean
        earlier = [each for each in list(self._windows)[:-1] if each[0] <= update.made - LAG]
        self._windows.append((update.made, apart))
        if not earlier:
            return None
        made, before = earlier[-1]
        correlation = float(functional.cosine_similarity(apart, before, dim=0))
        return find_skew(correlation, float(apart.square().sum()), update.momentum, update.made - made)
