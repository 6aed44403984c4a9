from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import RecipeError
from quorate.training.outer_optimizers.momentum import Momentum
from tests.training.outer_optimizers.trajectories import draws, walk


@pytest.mark.parametrize("nesterov", [False, True])
@pytest.mark.parametrize(("lr", "momentum"), [(0.7, 0.9), (0.1, 0.5)])
def test_is_the_step_of_torch(lr, momentum, nesterov):
    parameter = nn.Parameter(torch.zeros(7, dtype=torch.float64))
    step = torch.optim.SGD([parameter], lr=lr, momentum=momentum, nesterov=nesterov)
    ours = walk(Momentum(lr, momentum, nesterov), draws())
    for gradient, place in zip(draws(), ours, strict=True):
        parameter.grad = gradient
        step.step()
        torch.testing.assert_close(place, parameter.detach(), rtol=1e-12, atol=1e-12)


def test_the_defaults_are_those_of_diloco():
    assert Momentum() == Momentum(lr=0.7, momentum=0.9, nesterov=True)


def test_a_momentum_of_one_is_refused():
    with pytest.raises(RecipeError) as error:
        Momentum(momentum=1.0)
    assert str(error.value) == "`momentum` must be in [0, 1); got 1.0\nhint: momentum = 0.9"
