"""A base for optimizers that update each parameter tensor (layer) separately."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor


class ByLayer(torch.optim.Optimizer):
    """An optimizer that steps one parameter tensor at a time, by the subclass's `_step`."""

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step once; call a closure first, if there is one, and return its result."""
        result = None
        if closure is not None:
            with torch.enable_grad():
                result = closure()
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._step(parameter, parameter.grad, group)
        return result

    def _step(self, parameter: Tensor, gradient: Tensor, group: dict[str, Any]) -> None:
        """Update one parameter tensor in place, using its gradient and the settings of its parameter group."""
        raise NotImplementedError
