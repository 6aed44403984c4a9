"""Stops a run if the integers of secure aggregation are too coarse for the updates; it reads their sums only."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.settings import PrivacySettings
from quorate.privacy.fixed_point import FixedPoint

_LARGEST_SHARE = 0.25  # of the mean updates that may be rounding error, by their norms
_FINE = 1e-6  # a resolution at which a sum of zeros is taken for clients that have changed nothing
_LEAST_ROUNDS = 3
_CHUNK = 1 << 20  # entries that are converted at a time
_ENABLED = ContextVar("monitors_rounding", default=True)


@contextmanager
def ignore_rounding() -> Iterator[None]:
    """Disable the check, for a simulation whose updates are not those of the real training."""
    token = _ENABLED.set(False)
    try:
        yield
    finally:
        _ENABLED.reset(token)


class RoundingMonitor:
    """Compares the expected rounding error of the first rounds' sums with their size, once.

    It waits for a tenth of the rounds, since the updates of a warm-up are small. It does not judge later rounds, since
    so are those of a model that has converged.

    Args:
        settings: The recipe's [privacy] settings.
        rounds: The number of the run's rounds.
    """

    def __init__(self, settings: PrivacySettings, rounds: int) -> None:
        self._settings = settings
        self._judged_round = min(rounds, max(_LEAST_ROUNDS, rounds // 10)) - 1
        self._error = self._size = 0.0  # squared norms
        self._is_collecting = False

    def observe(self, round: int, total: Tensor, encoding: FixedPoint, factors: Sequence[int], weight: float) -> None:
        """Add a round's sum to the estimate of the rounding error.

        Args:
            total: (d,), the sum of the encoded updates.
            factors: the integer by which each encoded update was multiplied.
            weight: The total weight, by which the decoded sum is divided.

        Raises:
            RunError: If too much of the first rounds' updates is rounding error.
        """
        self._is_collecting |= round <= self._judged_round
        if not self._is_collecting or not _ENABLED.get() or not len(total) or not weight:
            return
        settings, resolution = self._settings, encoding.limit / encoding.levels / weight
        changed = int(torch.count_nonzero(total))  # entries that no client has changed are exact
        variance = sum(factor**2 for factor in factors) / (12 if encoding.bits == 32 else 6)  # nearest, or stochastic
        size = sum(float(part.double().square_().sum()) for part in total.split(_CHUNK))
        if settings.noise != "distributed":  # the server adds noise, beside which the error may not matter
            size += changed * (settings.noise_multiplier * encoding.levels) ** 2
        self._error += changed * variance * resolution * resolution
        self._size += size * resolution * resolution
        if round < self._judged_round:
            return
        self._is_collecting = False
        if not self._size and resolution > _FINE:
            raise self._make_error(
                round, resolution, "all of its entries are 0, so that the model learns nothing from it"
            )
        if self._error > _LARGEST_SHARE**2 * self._size:
            share = math.sqrt(self._error / self._size)
            part = f"about {100 * share:.0f} %" if share < 0.5 else "most"  # the estimate assumes a small error
            raise self._make_error(round, resolution, f"{part} of the updates so far is rounding error")

    def _make_error(self, round: int, resolution: float, effect: str) -> RunError:
        settings = self._settings
        name = "value_range" if settings.clip_norm is None else "clip_norm"
        more_bits = "`bits = 32`, or " if settings.bits < 32 else ""
        return RunError(
            f"round {round + 1}: with `bits` = {settings.bits}, secure aggregation rounds the mean update to multiples"
            f" of {resolution:.2g}, and {effect}",
            f"start a new run with {more_bits}a smaller `{name}` than {getattr(settings, name):g} in [privacy]",
        )
