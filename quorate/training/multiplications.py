"""Estimate a module's compute cost as its number of multiplications by parameters."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from quorate.training.gradient import apply
from quorate.training.layer_counts import count_by_layer


@torch.no_grad()
def multiplications(module: nn.Module, x: Any) -> tuple[Any, float]:
    """Run a module, and return its output and the number of multiplications by parameters that it performs.

    Args:
        x: the module's input, which may be on the "meta" device.
    """
    with count_by_layer(module) as counts:
        output = apply(module, x)
    return output, float(sum(counts))
