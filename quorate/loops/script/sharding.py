"""Models that FSDP2 shards within a site: each process exchanges its shards with the same shards of the other sites.

FSDP2's own `set_all_reduce_hook` sees only gradients, so it can't implement DiLoCo.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


def is_sharded(tensor: Tensor) -> bool:
    """Return whether a tensor is a `DTensor`, without importing its slow module."""
    return hasattr(type(tensor), "to_local")


def get_local(tensor: Tensor) -> Tensor:
    """Return this process's part of a tensor. It shares the tensor's memory, and autograd does not see writes to it."""
    if is_sharded(tensor):
        with torch.no_grad():
            tensor = tensor.to_local()  # type: ignore[attr-defined]
    return tensor.data


def _list_sharded_modules(model: nn.Module) -> list[Any]:
    """Return the modules that `fully_shard` was applied to, without importing its slow module."""
    return [module for module in model.modules() if any(each.__name__ == "FSDPModule" for each in type(module).__mro__)]


def reshard(model: nn.Module) -> None:
    """Free the unsharded parameters that FSDP2 keeps after a forward pass, so that the next pass reads the shards."""
    for module in _list_sharded_modules(model):
        module.reshard()


def reduce_next_gradients(model: nn.Module) -> None:
    """Make FSDP2 finish the gradients in the next backward pass; a script does that only for its last micro-batch."""
    for module in _list_sharded_modules(model):
        module.set_requires_gradient_sync(True, recurse=False)
        module.set_reshard_after_backward(True, recurse=False)
        module.set_is_last_backward(True)
