"""Lets a user's optimizer function, which expects the whole model, train one worker's part of it.

The function gets the whole model, so that it forms the same parameter groups on each worker. The parameters of other
workers are placeholders, which take no memory and never get a gradient.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn

from quorate.core.global_generators import seed_temporarily
from quorate.tasks.models.module_copies import _copy_with_parameters

_TRIAL_STEPS = 6  # methods that estimate a learning rate change it only after some steps
_TRIAL_LENGTH = 4  # of each dimension of a parameter


def make_placeholder(parameter: Tensor) -> Tensor:
    """Return a tensor of a parameter's shape that takes no memory; it is NaN, so that any use of its values shows."""
    value = torch.nan if parameter.is_floating_point() else 0
    return torch.full((), value, dtype=parameter.dtype).expand(parameter.shape)


def copy_with_placeholders(module: nn.Module) -> nn.Module:
    """Copy a module, which may be on the meta device, without the values of its parameters."""
    return _copy_with_parameters(module, make_placeholder)


def has_read_placeholders(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a new optimizer's settings or state were computed from the values of placeholders."""
    for values in (*optimizer.param_groups, *optimizer.state.values()):
        for value in values.values():
            if isinstance(value, float | Tensor) and torch.as_tensor(value).isnan().any():
                return True
    return False


def steps_parameters_separately(build: Callable[[nn.Module], torch.optim.Optimizer], module: nn.Module) -> bool:
    """Return whether a parameter's steps are independent of the gradients of all others, by a trial on a tiny copy.

    That is not so if an optimizer clips by the global norm, or estimates one learning rate for all parameters.
    """
    usual = _take_trial_steps(build, module, scaled=slice(0))
    half = len(usual) // 2
    halves = [slice(half), slice(half, None)]
    for scaled, compared in (halves, halves[::-1]):
        changed = _take_trial_steps(build, module, scaled)
        if not all(map(torch.equal, usual[compared], changed[compared])):
            return False
    return True


def _take_trial_steps(
    build: Callable[[nn.Module], torch.optim.Optimizer], module: nn.Module, scaled: slice
) -> list[Tensor]:
    """Return an optimizer's parameters after some steps, in which the gradients of some of them grow quickly."""
    with seed_temporarily(0, "cpu"):
        optimizer = build(_copy_with_parameters(module, _draw_tiny))
        parameters = []
        for group in optimizer.param_groups:
            group["lr"] = group.get("initial_lr", group.get("lr"))  # a warm-up may begin at 0
            parameters += [each for each in group["params"] if each.requires_grad]
        for step in range(_TRIAL_STEPS):
            for parameter in parameters:
                parameter.grad = torch.rand_like(parameter)
            for parameter in parameters[scaled]:
                parameter.grad *= 10.0**step
            optimizer.step()
    return parameters


def _draw_tiny(parameter: Tensor) -> Tensor:
    """Return a small random tensor with as many dimensions as a parameter."""
    return torch.randn([min(length, _TRIAL_LENGTH) for length in parameter.shape])
