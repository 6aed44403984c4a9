"""Measure the activations that a module's forward pass saves for its backward pass, not counting parameters."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from quorate.core.prng import Rand
from quorate.core.torch_internals import get_storage_id
from quorate.tasks import Data
from quorate.tasks.data.token_rows import TokenRows
from quorate.training.gradient import apply
from quorate.training.trial_pass import isolate

_WITH_GRADIENTS = 2.0  # times the activations: the backward pass holds gradients of the same sizes


def saved_bytes(module: nn.Module, x: Any) -> tuple[Any, float]:
    """Run a module in its current mode; return its output and the bytes of activations saved for the backward pass.

    Args:
        x: the module's input, which may be on the "meta" device; a tensor that two layers save counts once.
    """
    own = {get_storage_id(each) for each in (*module.parameters(), *module.buffers())}
    kept = dict[int, Tensor]()  # the tensors stay alive, so that no storage gets the number of an earlier one

    def keep(tensor: Tensor) -> Tensor:
        """Autograd pack hook: record a saved tensor's storage, unless it belongs to a parameter or buffer."""
        if get_storage_id(tensor) not in own:
            kept.setdefault(get_storage_id(tensor), tensor)
        return tensor

    with isolate(module), saved_tensors_hooks(keep, lambda tensor: tensor):
        output = apply(module, x)
    return output, float(sum(each.untyped_storage().nbytes() for each in kept.values()))


def bytes_of_sample(module: nn.Module, data: Data, fewest: int, rand: Rand) -> float:
    """Estimate the training memory of one more sample in a batch, for activations and their gradients.

    Args:
        module: the model, in training mode; it is left unchanged.
        fewest: the smallest batch size with which the model can train.
    """
    if isinstance(data, TokenRows):
        data = data.select_longest()
    kept = []
    for count in (fewest, 2 * fewest):
        x, _ = data.take(torch.arange(count) % len(data), rand, ("memory",))
        kept.append(saved_bytes(module, x)[1])
    return _WITH_GRADIENTS * (kept[1] - kept[0]) / fewest
