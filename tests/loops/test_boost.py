from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from quorate.loops.script.clock import Clock
from quorate.loops.step.boost import Boost, RateFactors
from quorate.loops.step.trials import GainTrials
from quorate.training.optimizer_trial import Behaviour
from quorate.training.step_response import observe_steps


@pytest.mark.parametrize(("betas", "plain_steps"), [((0.9, 0.999), 4), ((0.9, 0.95), 1), ((0.99, 0.99), 4)])
def test_adams_mean_square_follows_the_clock_unless_it_is_short_already(betas, plain_steps):
    weight = torch.zeros(1, requires_grad=True)
    weight.grad = torch.ones(1)
    plain, boosted = (torch.optim.Adam([weight], betas=betas) for _ in range(2))
    for _ in range(plain_steps):
        plain.step()
    with Boost(boosted, Behaviour()).apply(
        RateFactors(boost=5, gain=5).follow_clock(SimpleNamespace(gain=4, forgetting=4))
    ):
        boosted.step()
    torch.testing.assert_close(boosted.state[weight]["exp_avg_sq"], plain.state[weight]["exp_avg_sq"])
    assert boosted.param_groups[0]["betas"] == betas


def test_radam_warms_up_no_sooner_than_with_its_own_betas():
    weights = [torch.zeros(1, requires_grad=True) for _ in range(2)]
    plain, boosted = (torch.optim.RAdam([each], lr=0.1) for each in weights)
    trials = GainTrials([boosted], [observe_steps(boosted, Behaviour())])
    factors = trials.complete(0, RateFactors(boost=4, gain=4)).follow_clock(SimpleNamespace(gain=4, forgetting=4))
    for _ in range(200):
        for each in weights:
            each.grad = torch.ones(1)
        plain.step()
        with Boost(boosted, Behaviour()).apply(factors):
            boosted.step()
    torch.testing.assert_close(weights[1], 4 * weights[0], rtol=1e-4, atol=0)


@pytest.mark.parametrize("history", ["plain", "resumed", "resumed from one machine", "latecomer"])
def test_a_jump_of_the_gain_lengthens_adams_step_by_less_than_half(history):
    weight = torch.zeros(1, requires_grad=True)
    weight.grad = -torch.ones(1)
    optimizer = torch.optim.Adam([weight], lr=1.0)
    clock = Clock()
    clock.is_used = history != "resumed from one machine"
    if history == "latecomer":
        clock.skip(1000, 0)
    for _ in range(50):
        optimizer.step()
        clock.count_step()
    if history.startswith("resumed"):
        clock.save(optimizer.param_groups[0])
        clock = Clock()
        clock.load(optimizer)
    clock.is_running = True
    clock.set_gain(0, 8)
    with Boost(optimizer, Behaviour()).apply(RateFactors().follow_clock(clock)):
        optimizer.step()
    assert 51 < weight.item() < 51.5
