"""Surrogate layers: the server of split learning imitates the clients' layers, to invert their activations.

The server knows how the clients' layers began. From there, it trains layers of its own on public samples: their
activations have to be distributed like the observed ones, and its own layers must be able to use them.

Source: Zhu, Luo, Wu, Jiang, Xiao and Ooi, "Passive inference attacks on split learning via adversarial regularization",
arXiv 2310.10483, here with the discrepancy of `feature_matching` in place of a discriminator.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from quorate.core.prng import Rand
from quorate.privacy.leakage.feature_matching import discrepancy, median_distance
from quorate.training.optimizer import Optimizer

_BATCH = 64


def train_surrogate(
    layers: Callable[[Tensor, Tensor], Tensor],
    start: Tensor,
    public: tuple[Tensor, Tensor],
    activations: Tensor,
    rand: Rand,
    *,
    loss: Callable[[Tensor, Tensor], Tensor] | None = None,
    steps: int = 1500,
    weight: float = 10.0,
    lr: float = 1e-3,
) -> Tensor:
    """Train surrogate parameters (k,) whose activations on public samples are distributed like the observed ones.

    Args:
        layers: (parameters (k,), inputs (n, ...)) -> activations (n, ...), differentiable.
        start: (k,), the clients' initial parameters.
        public: inputs (m, ...) and targets (m, ...).
        activations: (n, ...), observed.
        rand: random stream for drawing batches.
        loss: (activations, targets) -> scalar, computed with the server's own layers; None: only distributions are
            compared.
        steps: number of Adam steps.
        weight: weight of the distribution discrepancy relative to the loss.
        lr: learning rate.
    """
    parameters = start.detach().clone().requires_grad_()
    optimizer = Optimizer("adam", {"lr": lr}).build([parameters])  # type: ignore[arg-type]
    scale = activations.std().clamp_min(1e-12)
    seen, generator = activations / scale, rand.generator()
    width = median_distance(seen[:_BATCH])
    for _ in range(steps):
        rows = torch.randint(len(public[0]), (_BATCH,), generator=generator)
        others = torch.randint(len(seen), (_BATCH,), generator=generator)
        found = layers(parameters, public[0][rows])
        value = weight * discrepancy(found / scale, seen[others], width)
        if loss is not None:
            value = value + loss(found, public[1][rows])
        (parameters.grad,) = torch.autograd.grad(value, parameters)
        optimizer.step()
    return parameters.detach()
