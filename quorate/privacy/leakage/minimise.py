"""Minimisation by L-BFGS with a budget of evaluations, for attacks that search for samples."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

_SCALE = 1e6
"""Scale factor of the objective: torch ignores curvature below 1e-10, which would end a search near 0 early."""
_HISTORY = 200  # steps from which L-BFGS estimates the curvature


def minimise(function: Callable[[], Tensor], variables: Sequence[Tensor], steps: int) -> tuple[float, int]:
    """Minimise a function with L-BFGS, updating the variables in place.

    Source: Liu and Nocedal, "On the limited memory BFGS method for large scale optimization", Mathematical Programming
    45, 1989, with a line search for the strong Wolfe conditions.

    Args:
        function: the objective; it returns a scalar.
        variables: the tensors to optimise; they must require a gradient.
        steps: maximum number of evaluations; the last line search may exceed it.

    Returns:
        The final value (infinite if it is NaN), and the number of evaluations.
    """
    used = 0
    optimizer = torch.optim.LBFGS(
        variables,
        max_iter=steps,
        max_eval=steps,
        history_size=_HISTORY,
        tolerance_grad=0.0,
        tolerance_change=0.0,
        line_search_fn="strong_wolfe",
    )

    def closure() -> Tensor:
        """Evaluate the scaled objective for L-BFGS, set the variables' gradients, and count the evaluation."""
        nonlocal used
        used += 1
        value = _SCALE * function()
        for variable, slope in zip(variables, torch.autograd.grad(value, variables), strict=True):
            variable.grad = slope
        return value.detach()

    optimizer.step(closure)
    last = float(function().detach())
    return last if math.isfinite(last) else math.inf, used
