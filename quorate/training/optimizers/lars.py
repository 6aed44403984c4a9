"""LARS: SGD with momentum whose learning rate is scaled layer by layer.

The scale is the ratio of the norms of the layer's weights and gradient.

Source: You, Gitman and Ginsburg, "Large batch training of convolutional networks", arXiv 1708.03888, 2017, algorithm 1.
A layer here is one parameter tensor, biases included. Where a norm is 0 the rate is not scaled.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from quorate.training.optimizers.common.by_layer import ByLayer


class Lars(ByLayer):
    """Layer-wise adaptive rate scaling.

    Args:
        params: the parameters to optimize.
        lr: the learning rate, gamma in the paper.
        momentum: decay rate of the velocity, m in the paper; as there, the velocity includes the learning rate.
        weight_decay: factor of the weights that are added to the gradient, beta in the paper.
        trust: the trust ratio, eta in the paper; 0.001 is a common value, not checked against the paper.

    Raises:
        ValueError: if a setting is out of its range.
    """

    def __init__(
        self,
        params: Iterable[Tensor],
        lr: float = 0.1,
        momentum: float = 0.9,
        weight_decay: float = 0.0005,
        trust: float = 0.001,
    ) -> None:
        if not lr >= 0:
            raise ValueError(f"Invalid learning rate: {lr}")
        if not 0 <= momentum < 1:
            raise ValueError(f"Invalid momentum value: {momentum}")
        if not weight_decay >= 0:
            raise ValueError(f"Invalid weight_decay value: {weight_decay}")
        if not trust > 0:
            raise ValueError(f"Invalid trust value: {trust}")
        super().__init__(params, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay, "trust": trust})

    def _step(self, parameter: Tensor, gradient: Tensor, group: dict[str, Any]) -> None:
        """Apply momentum SGD to one tensor, scaling the learning rate by the ratio of weight and gradient norms."""
        decay, state = group["weight_decay"], self.state[parameter]
        weight_norm, gradient_norm = parameter.norm(), gradient.norm()
        scaled = group["trust"] * weight_norm / (gradient_norm + decay * weight_norm)
        rate = group["lr"] * torch.where((weight_norm > 0) & (gradient_norm > 0), scaled, torch.ones_like(scaled))
        if "velocity" not in state:
            state["velocity"] = torch.zeros_like(parameter)
        state["velocity"].mul_(group["momentum"]).add_(gradient.add(parameter, alpha=decay) * rate)
        parameter.sub_(state["velocity"])
