from __future__ import annotations

import torch
from torch import nn

from quorate.training.outer_optimizers.adagrad import Adagrad
from tests.training.outer_optimizers.trajectories import draws, walk


def test_without_momentum_it_is_the_step_of_torch():
    parameter = nn.Parameter(torch.zeros(7, dtype=torch.float64))
    step = torch.optim.Adagrad([parameter], lr=0.1, initial_accumulator_value=1e-6, eps=1e-3)
    for gradient, place in zip(draws(), walk(Adagrad(lr=0.1), draws()), strict=True):
        parameter.grad = gradient
        step.step()
        torch.testing.assert_close(place, parameter.detach(), rtol=1e-12, atol=1e-12)


def test_with_momentum_it_agrees_with_the_definition():
    x, m, v = (torch.full((7,), value, dtype=torch.float64) for value in (0.0, 0.0, 1e-6))
    for gradient, place in zip(draws(), walk(Adagrad(lr=0.1, beta1=0.9), draws()), strict=True):
        m, v = 0.9 * m - 0.1 * gradient, v + gradient**2
        x = x + 0.1 * m / (v.sqrt() + 1e-3)
        torch.testing.assert_close(place, x, rtol=1e-12, atol=1e-12)
