from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from quorate.loops.script.clock import Clock
from quorate.loops.step.boost import Boost, RateFactors
from quorate.loops.step.trials import GainTrials
from quorate.training.optimizer_trial import Behaviour
from quorate.training.step_response import StepResponse

PLAIN = StepResponse(newest_shares=(1.0,))
WITH_MOMENTUM = StepResponse(newest_shares=(0.1,))


@pytest.mark.parametrize(("gain", "taken"), [(1, 1), (2, 2 / 4), (4, 4 / 7)])
def test_a_step_waits_only_as_far_as_the_gain_needs_it(gain, taken):
    weights = torch.nn.Parameter(torch.zeros(1, dtype=torch.float64))
    weights.grad = -torch.ones_like(weights)
    optimizer = torch.optim.SGD([weights], lr=1.0)
    clock = Clock()
    clock.is_running = True
    clock.set_gain(0, gain)
    factors = GainTrials([optimizer], [PLAIN]).complete(0, RateFactors(boost=gain, gain=gain))
    with Boost(optimizer, Behaviour()).apply(factors.follow_clock(clock)):
        optimizer.step()
    assert weights.item() == pytest.approx(taken)


@pytest.mark.parametrize(
    ("responses", "max_gain", "count"),
    [
        ([PLAIN, PLAIN], 4.0, 1),
        ([PLAIN, WITH_MOMENTUM], None, 1),
        ([WITH_MOMENTUM, WITH_MOMENTUM], None, 0),
        ([PLAIN, PLAIN], 1.0, 0),
    ],
)
def test_added_momentum_is_told(responses, max_gain, count):
    notes = []
    optimizers = [torch.optim.SGD([torch.zeros(1)], lr=1.0) for _ in responses]
    GainTrials(optimizers, responses, max_gain).tell_of_added_momentum(SimpleNamespace(log=notes.append))
    assert len(notes) == count
