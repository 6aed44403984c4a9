"""Warns if the integers of secure aggregation are too coarse for the updates; it reads their sums only."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import Tensor

from quorate.core.errors import QuorateWarning
from quorate.core.settings import PrivacySettings
from quorate.privacy.fixed_point import FixedPoint

_LARGEST_SHARE = 0.25  # of the mean updates that may be rounding error, by their norms
_FINE = 1e-6  # a resolution at which a sum of zeros is taken for clients that have changed nothing
_CHUNK = 1 << 20  # entries that are converted at a time
_ENABLED = ContextVar("monitors_rounding", default=True)


@contextmanager
def ignore_rounding() -> Iterator[None]:
    """Disable the warning, for a simulation whose updates are not those of the real training."""
    token = _ENABLED.set(False)
    try:
        yield
    finally:
        _ENABLED.reset(token)


class RoundingMonitor:
    """Compares the expected rounding error of all sums so far with their size, and warns once.

    Both add up over the rounds, so that the small updates of a model that has converged cause no warning.

    Args:
        settings: The recipe's [privacy] settings.
    """

    def __init__(self, settings: PrivacySettings) -> None:
        self._settings = settings
        self._error = self._size = 0.0  # squared norms
        self._warned = False

    def observe(self, round: int, total: Tensor, encoding: FixedPoint, factors: Sequence[int], weight: float) -> None:
        """Add a round's sum to the rounding-error estimate, and warn if the error has become too large.

        Args:
            total: (d,), the sum of the encoded updates.
            factors: the integer by which each encoded update was multiplied.
            weight: The total weight, by which the decoded sum is divided.
        """
        if self._warned or not _ENABLED.get() or not len(total) or not weight:
            return
        settings, resolution = self._settings, encoding.limit / encoding.levels / weight
        changed = int(torch.count_nonzero(total))  # entries that no client has changed are exact
        variance = sum(factor**2 for factor in factors) / (12 if encoding.bits == 32 else 6)  # nearest, or stochastic
        size = sum(float(part.double().square_().sum()) for part in total.split(_CHUNK))
        if settings.noise != "distributed":  # the server adds noise, beside which the error may not matter
            size += changed * (settings.noise_multiplier * encoding.levels) ** 2
        self._error += changed * variance * resolution * resolution
        self._size += size * resolution * resolution
        if not self._size and resolution > _FINE:
            self._warn(round, resolution, "all of its entries are 0, so that the model learns nothing from it")
        elif self._error > _LARGEST_SHARE**2 * self._size:
            share = math.sqrt(self._error / self._size)
            part = f"about {100 * share:.0f} %" if share < 0.5 else "most"  # the estimate assumes a small error
            self._warn(round, resolution, f"{part} of the updates so far is rounding error")

    def _warn(self, round: int, resolution: float, effect: str) -> None:
        """Warn that secure aggregation rounds updates too coarsely, and mark the warning as given."""
        settings, self._warned = self._settings, True
        name = "value_range" if settings.clip_norm is None else "clip_norm"
        more_bits = "`bits = 32`, or " if settings.bits < 32 else ""
        text = (
            f"round {round + 1}: with `bits` = {settings.bits}, secure aggregation rounds the mean update to multiples"
            f" of {resolution:.2g}, and {effect}; start a new run with {more_bits}a smaller `{name}` than"
            f" {getattr(settings, name):g} in [privacy]"
        )
        warnings.warn(QuorateWarning(text), stacklevel=2)
