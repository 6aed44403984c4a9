"""A two-layer task and plain gradient descent, as references for algorithms with personal layers."""

from __future__ import annotations

import torch

from tests.tiny import classes, mlp, training


def double(size: int, seed: int):
    """The first layer has 35 parameters, the last 18; unequal clients."""
    return training(classes(lambda: mlp(torch.float64), dtype=torch.float64), size, seed=seed, unequal=True)


def descend(made, client: int, start: torch.Tensor, steps: int, lr: float, free: slice = slice(None)):
    """Full steps of gradient descent on one client's samples, of some coordinates."""
    w = start.clone()
    for _ in range(steps):
        model = made.task.model()
        for parameter, view in zip(model.parameters(), made.layout.views(w).values(), strict=True):
            parameter.data = view.clone()
        shard = made.shards[client]
        made.task.loss(model(made.train.x[shard]), made.train.y[shard]).backward()
        slope = torch.cat([parameter.grad.reshape(-1) for parameter in model.parameters()])
        w[free] -= lr * slope[free]
    return w
