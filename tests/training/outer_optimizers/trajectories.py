"""Random pseudo-gradients, and the steps that an outer optimizer takes with them."""

from __future__ import annotations

import torch

from tests.tiny import randn


def walk(optimizer, gradients, dtype=torch.float64):
    """Step once with each of some pseudo-gradients, from zero."""
    parameters = torch.zeros(len(gradients[0]), dtype=dtype)
    state, places = optimizer.init(parameters), []
    for gradient in gradients:
        parameters, state = optimizer.step(parameters, gradient, state)
        places.append(parameters.clone())
    return places


def draws(count=6, d=7, dtype=torch.float64):
    return [randn(d, seed=seed, dtype=dtype) for seed in range(count)]
