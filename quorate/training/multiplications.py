"""Estimate a module's compute cost as its number of multiplications by parameters."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from quorate.training.gradient import apply

_LOOKUPS = (nn.Embedding, nn.EmbeddingBag)
_CHANNELS_SECOND = (nn.modules.conv._ConvNd, nn.modules.batchnorm._BatchNorm, nn.GroupNorm, nn.InstanceNorm2d, nn.PReLU)


@torch.no_grad()
def multiplications(module: nn.Module, x: Any) -> tuple[Any, float]:
    """Run a module, and return its output and the number of multiplications by parameters that it performs.

    Args:
        x: the module's input, which may be on the "meta" device.
    """
    count = 0.0

    def add(inner: nn.Module, args: Any, output: Any) -> None:
        """Forward hook: add one layer's multiplications to the count."""
        nonlocal count
        first = output[0] if isinstance(output, tuple) else output
        if isinstance(first, Tensor) and first.dim() > 1 and not isinstance(inner, _LOOKUPS):
            channels = first.shape[1 if isinstance(inner, _CHANNELS_SECOND) else -1]
            count += first.numel() / channels * sum(each.numel() for each in inner.parameters(recurse=False))

    hooks = [each.register_forward_hook(add) for each in module.modules()]
    try:
        return apply(module, x), count
    finally:
        for hook in hooks:
            hook.remove()
