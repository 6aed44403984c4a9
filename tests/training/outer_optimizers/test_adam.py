from __future__ import annotations

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.training.outer_optimizers.adam import Adam
from tests.training.outer_optimizers.trajectories import draws, walk


@pytest.mark.parametrize(("beta1", "beta2", "tau"), [(0.9, 0.99, 1e-3), (0.0, 0.5, 0.1)])
def test_agrees_with_the_definition(beta1, beta2, tau):
    """FedAdam: Delta is minus the pseudo-gradient; no correction of bias; v begins at tau squared."""
    x, m, v = (torch.full((7,), value, dtype=torch.float64) for value in (0.0, 0.0, tau**2))
    for gradient, place in zip(draws(), walk(Adam(0.1, beta1, beta2, tau), draws()), strict=True):
        delta = -gradient
        m = beta1 * m + (1 - beta1) * delta
        v = beta2 * v + (1 - beta2) * delta**2
        x = x + 0.1 * m / (v.sqrt() + tau)
        torch.testing.assert_close(place, x, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("wrong", [{"beta1": 1.0}, {"beta2": -0.1}, {"adaptivity": 0.0}])
def test_refuses_settings_out_of_range(wrong):
    with pytest.raises(RecipeError, match=next(iter(wrong))):
        Adam(**wrong)
