"""Changes the learning rates of a loop's optimizer during its step alone, so that schedulers and logs see their own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from quorate.training.optimizer import _Factors


class Boost:
    """Changes an optimizer's settings from `apply` to `undo`."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._before: list[tuple[dict[str, Any], str, Any]] = []

    def apply(self, factor: float, stretch: float, rates: Sequence[float] | None = None) -> None:
        """Multiply the learning rates by two factors. Only `stretch` changes the strength of decoupled weight decay.

        Args:
            rates: The learning rate of each parameter group, in place of the script's.
        """
        self.undo()
        factors = _Factors(factor * stretch, factor)
        for number, group in enumerate(self._optimizer.param_groups):
            if rates is not None and group.get("lr") is not None:
                self._replace(group, "lr", 0 * group["lr"] + rates[number])  # a tensor stays one
            for key, value in factors.find_settings(self._optimizer, group).items():
                self._replace(group, key, value)

    def _replace(self, group: dict[str, Any], key: str, value: Any) -> None:
        self._before.append((group, key, group[key]))
        group[key] = value

    def undo(self) -> None:
        """Restore the settings."""
        while self._before:
            group, key, value = self._before.pop()
            group[key] = value
