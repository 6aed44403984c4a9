from __future__ import annotations

import torch

from quorate.training.outer_optimizers.yogi import Yogi
from tests.training.outer_optimizers.trajectories import draws, walk


def test_agrees_with_the_definition():
    x, m, v = (torch.full((7,), value, dtype=torch.float64) for value in (0.0, 0.0, 1e-6))
    for gradient, place in zip(draws(), walk(Yogi(lr=0.1), draws()), strict=True):
        delta = -gradient
        m = 0.9 * m + 0.1 * delta
        v = v - 0.01 * delta**2 * torch.sign(v - delta**2)
        x = x + 0.1 * m / (v.sqrt() + 1e-3)
        torch.testing.assert_close(place, x, rtol=1e-12, atol=1e-12)
