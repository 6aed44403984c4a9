"""The momentum that a clock adds, against a plain loop of its equations."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
import torch
from torch import nn

from quorate.loops.step.added_momentum import get_waiting_step
from quorate.loops.step.boost import Boost, RateFactors
from quorate.training.optimizer_trial import Behaviour
from tests.loops.script.stand_ins import RecordingTransport, make_script
from tests.tiny import randn


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.RMSprop])
def test_only_the_groups_that_need_it_spread_their_steps(kind):
    weights = [nn.Parameter(torch.zeros(5)) for _ in range(2)]
    optimizer = kind([{"params": [each]} for each in weights], lr=0.01)
    boost = Boost(optimizer, Behaviour())
    alone = nn.Parameter(torch.zeros(5))
    plain = kind([alone], lr=0.01)
    waiting = torch.zeros(5)
    expected = torch.zeros(2, 5)
    for number, gradient in enumerate(randn(6, 5)):
        for each in (*weights, alone):
            each.grad = gradient.clone()
        with boost.apply(RateFactors(1 + number, 1.5, direct_shares=(0.25, 1.0))):
            optimizer.step()

        before = alone.detach().clone()
        plain.step()
        step = alone.detach() - before
        taken = 0.25 * step + 0.1 * waiting
        waiting += step - taken
        expected += (1 + number) * 1.5 * torch.stack([taken, step])
    torch.testing.assert_close(torch.stack(weights), expected)
    assert [each["lr"] for each in optimizer.param_groups] == [0.01, 0.01]


def test_weights_of_16_bits_lose_no_step():
    weight = nn.Parameter(torch.ones(1, dtype=torch.bfloat16))
    weight.grad = -torch.ones_like(weight)
    optimizer = torch.optim.SGD([weight], lr=2**-7)  # the smallest change of this weight
    boost = Boost(optimizer, Behaviour())
    for _ in range(40):
        with boost.apply(RateFactors(direct_shares=(1 / 7,))):
            optimizer.step()
    waiting = get_waiting_step(optimizer, weight).item()
    assert weight.item() + waiting == 1 + 40 * 2**-7
    assert waiting < 14 * 2**-7  # in float32, 60 / 7 steps would wait


def test_the_waiting_steps_are_dropped_with_the_optimizers_state():
    script = make_script()
    optimizer = script.optimizers[0]
    with ExitStack() as stack:
        script.watch(RecordingTransport(script), None, stack)
        get_waiting_step(optimizer, script.model[0]).fill_(3)
        saved = optimizer.state_dict()
        assert get_waiting_step(optimizer, script.model[0]).item() == 3
        optimizer.load_state_dict(saved)
        assert get_waiting_step(optimizer, script.model[0]).item() == 0
