"""What streaming may change about an optimizer's steps without a clock; with one, `step_response` tells that."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch

_HEAVY_MOMENTUM = 0.85  # from which on a lookahead damps the momentum, and does not overshoot
_ADAM = (torch.optim.Adam, torch.optim.AdamW)
_OTHERS = (torch.optim.NAdam, torch.optim.RAdam, torch.optim.RMSprop, torch.optim.Adamax)
_WITHOUT_MOMENTUM = (torch.optim.Adagrad, torch.optim.Adadelta, torch.optim.ASGD)


class Tolerance(NamedTuple):
    """The settings of `streaming_sgd` that suit an optimizer.

    Args:
        has_fixed_length: Whether its steps are equally long for all gradients, so that they show no instability.
        undoes_merges: Whether it keeps its own copy of the weights, with which its next step overwrites an average.
        warms_up: Whether its steps grow by themselves, so that their growth shows no instability.
    """

    adaptive_rate: bool = False
    lookahead: float = 0.0
    has_fixed_length: bool = False
    undoes_merges: bool = False
    warms_up: bool = False


def _is_muon(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether it is PyTorch's Muon, which exists from 2.9 on, or declares that it steps like that."""
    return isinstance(optimizer, getattr(torch.optim, "Muon", ())) or getattr(optimizer, "_steps_like_muon", False)


def find_tolerance(optimizer: torch.optim.Optimizer) -> Tolerance:
    """Return what suits an optimizer.

    An unknown one keeps its rate, which it may estimate or average by itself. So does SGD with little momentum, whose
    instability grows too fast for any watch.
    """
    groups = optimizer.param_groups
    if isinstance(optimizer, _ADAM):
        return Tolerance(True, float(min(each["betas"][0] for each in groups) >= _HEAVY_MOMENTUM))
    if _is_muon(optimizer):
        return Tolerance(True, 0.5, has_fixed_length=True)
    if isinstance(optimizer, torch.optim.SGD) and min(each["momentum"] for each in groups) >= _HEAVY_MOMENTUM:
        return Tolerance(True, 0.5)
    return Tolerance(isinstance(optimizer, _OTHERS))


def is_adaptive(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer is one of PyTorch's that divide by the size of past gradients, as Adam does."""
    return type(optimizer) in (*_ADAM, torch.optim.NAdam, torch.optim.RAdam, torch.optim.RMSprop)


def has_decoupled_decay(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> bool:
    """Return whether a parameter group's weight decay is a factor of its learning rate, and no part of the gradient."""
    return bool(group.get("decoupled_weight_decay")) or _is_muon(optimizer)


class Memory(NamedTuple):
    """The factors by which an optimizer's running means decay in a step.

    Args:
        momentum: That of its direction; 1 if it is unknown.
        squares: That of Adam's `exp_avg_sq`; None if it has none.
    """

    momentum: float = 1.0
    squares: float | None = None


def find_memory(optimizer: torch.optim.Optimizer) -> Memory:
    """Return an optimizer's memory. Of another library's betas, any may be that of its direction."""
    is_adam = isinstance(optimizer, (*_ADAM, torch.optim.NAdam, torch.optim.RAdam))
    found = []
    for group in optimizer.param_groups:
        betas = group.get("betas") or ()
        found += [group.get("momentum"), *(betas[:1] if is_adam else betas)]
    numbers = [each for each in found if isinstance(each, int | float)]  # a tensor may be on a GPU
    if not numbers:
        return Memory(0.0) if isinstance(optimizer, _WITHOUT_MOMENTUM) else Memory()
    return Memory(min(1.0, max(numbers)), optimizer.param_groups[0]["betas"][1] if is_adam else None)
