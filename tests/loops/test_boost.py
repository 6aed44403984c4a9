from __future__ import annotations

import pytest
import torch

from quorate.loops.script._boost import Boost, RateFactors
from quorate.training._optimizer_trial import Behaviour


@pytest.mark.parametrize(("beta", "plain_steps"), [(0.999, 4), (0.95, 1), (0.9, 1)])
def test_adams_mean_square_follows_the_clock_unless_it_is_short_already(beta, plain_steps):
    weight = torch.zeros(1, requires_grad=True)
    weight.grad = torch.ones(1)
    plain, boosted = (torch.optim.Adam([weight], betas=(0.9, beta)) for _ in range(2))
    for _ in range(plain_steps):
        plain.step()
    with Boost(boosted, Behaviour()).apply(RateFactors(boost=5, gain=5).decay_for(4)):
        boosted.step()
    torch.testing.assert_close(boosted.state[weight]["exp_avg_sq"], plain.state[weight]["exp_avg_sq"])
    assert boosted.param_groups[0]["betas"] == (0.9, beta)
