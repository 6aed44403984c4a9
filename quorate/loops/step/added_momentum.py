"""Keeps the parts of an optimizer's steps that are yet to be taken; `quorate.programs.scaling.optimizers` says why."""

from __future__ import annotations

from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from quorate.core.precision import widen_dtype
from quorate.loops.script.sharding import get_local

# Not in `optimizer.state`, which optimizers expect to be empty before their first step, and which scripts save.
_WAITING: WeakKeyDictionary[Optimizer, dict[Tensor, Tensor]] = WeakKeyDictionary()


def get_waiting_step(optimizer: Optimizer, parameter: Tensor) -> Tensor:
    """Return a parameter's buffer, which is 0 at first."""
    buffers = _WAITING.setdefault(optimizer, {})
    if parameter not in buffers or buffers[parameter].device != parameter.device:
        buffers[parameter] = torch.zeros_like(get_local(parameter), dtype=widen_dtype(parameter.dtype))
    return buffers[parameter]


def drop_waiting_steps(optimizer: Optimizer) -> None:
    """Forget the buffers, as is due whenever the optimizer's own state is replaced."""
    _WAITING.pop(optimizer, None)
