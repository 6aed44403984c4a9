"""Raises the learning rates of a loop's optimizer during its step alone, so that schedulers and logs see their own."""

from __future__ import annotations

from typing import Any

import torch

from quorate.training.optimizer import _Factors


class Boost:
    """Changes an optimizer's settings from `apply` to `undo`."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._before: list[tuple[dict[str, Any], str, Any]] = []

    def apply(self, factor: float, stretch: float) -> None:
        """Multiply the learning rates by two factors. Only `stretch` changes the strength of decoupled weight decay."""
        self.undo()
        factors = _Factors(factor * stretch, factor)
        for group in self._optimizer.param_groups:
            for key, value in factors.find_settings(self._optimizer, group).items():
                self._before.append((group, key, group[key]))
                group[key] = value

    def undo(self) -> None:
        """Restore the settings."""
        while self._before:
            group, key, value = self._before.pop()
            group[key] = value
