"""Collects the training loss of a script from its calls of `backward()`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import ceil, nan
from typing import Any

from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from quorate.loops.script.hooks import replace_attributes

_LAST = 0.1  # of the steps, whose losses are averaged


class StepLosses:
    """The sum of each step's losses, which stay on their device until the end."""

    def __init__(self) -> None:
        self._sums: dict[int, Tensor] = {}
        self._scaled: tuple[Any, Any] = (None, None)  # a `GradScaler`'s last result, and its argument

    @contextmanager
    def watch_scalers(self) -> Iterator[None]:
        """Leave out the factor of a `GradScaler` within this context."""
        scale = GradScaler.scale

        def note(scaler: GradScaler, outputs: Any) -> Any:
            scaled = scale(scaler, outputs)
            self._scaled = (scaled, outputs)
            return scaled

        with replace_attributes(GradScaler, scale=note):
            yield

    def add(self, step: int, losses: Sequence[Tensor], factor: float = 1.0) -> None:
        """Add the losses of a backward pass, whose gradients get a factor."""
        scaled, unscaled = self._scaled
        self._scaled = (None, None)
        for loss in losses:
            if loss.numel() == 1:
                value = (unscaled if loss is scaled else loss).detach().float().sum()
                self._sums[step] = self._sums.get(step, 0.0) + factor * value

    def average_last(self, steps: int) -> float:
        """Return the mean over the last tenth of a number of steps; NaN if these had no loss."""
        last = [float(self._sums[each]) for each in range(steps - ceil(_LAST * steps), steps) if each in self._sums]
        return sum(last) / len(last) if last else nan
