"""LAMB: Adam whose learning rate is scaled, layer by layer, by the ratio of the norms of weights and update.

Source: You et al., "Large batch optimization for deep learning: training BERT in 76 minutes", ICLR 2020, algorithm 2.
A layer here is one parameter tensor, biases included. Where a norm is 0 the rate is not scaled.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Any

import torch
from torch import Tensor

from quorate.training.optimizers.common.by_layer import ByLayer


class Lamb(ByLayer):
    """Layer-wise adaptive moments for batch training.

    Args:
        params: the parameters to optimize.
        lr: the learning rate, eta in the paper.
        betas: decay rates of the first and second moments.
        eps: term added to the square root of the second moment.
        weight_decay: weight decay, decoupled from the gradient; lambda in the paper.
        limit: upper bound on the norm of the weights: phi(z) = min(z, limit). The paper leaves phi open; inf makes it
            the identity.

    Raises:
        ValueError: if a setting is out of its range.
    """

    def __init__(
        self,
        params: Iterable[Tensor],
        lr: float = 0.001,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-6,
        weight_decay: float = 0.01,
        limit: float = inf,
    ) -> None:
        if not lr >= 0:
            raise ValueError(f"Invalid learning rate: {lr}")
        if not all(0 <= beta < 1 for beta in betas):
            raise ValueError(f"Invalid betas: {betas}")
        if not eps >= 0:
            raise ValueError(f"Invalid epsilon value: {eps}")
        if not weight_decay >= 0:
            raise ValueError(f"Invalid weight_decay value: {weight_decay}")
        if not limit > 0:
            raise ValueError(f"Invalid limit value: {limit}")
        super().__init__(
            params, {"lr": lr, "betas": tuple(betas), "eps": eps, "weight_decay": weight_decay, "limit": limit}
        )

    def _step(self, parameter: Tensor, gradient: Tensor, group: dict[str, Any]) -> None:
        """Apply an Adam update with weight decay to one tensor, scaled by the ratio of weight and update norms."""
        state, (beta1, beta2) = self.state[parameter], group["betas"]
        if "step" not in state:
            state["step"] = torch.tensor(0.0)
            state["exp_avg"], state["exp_avg_sq"] = torch.zeros_like(parameter), torch.zeros_like(parameter)
        state["step"] += 1
        steps = state["step"].item()
        mean = state["exp_avg"].lerp_(gradient, 1 - beta1) / (1 - beta1**steps)
        square = state["exp_avg_sq"].mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2) / (1 - beta2**steps)
        update = mean.div_(square.sqrt_().add_(group["eps"])).add_(parameter, alpha=group["weight_decay"])
        weight_norm, update_norm = parameter.norm(), update.norm()
        scaled = weight_norm.clamp_max(group["limit"]) / update_norm
        ratio = torch.where((weight_norm > 0) & (update_norm > 0), scaled, torch.ones_like(scaled))
        parameter.sub_(update * (group["lr"] * ratio))
