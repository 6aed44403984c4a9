"""A moving average whose parameters the optimizer has, although they get no gradient."""

import copy

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import QuorateError

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")]


def train(machine, is_frozen=False, is_updated=True, **settings):
    model = nn.Linear(4, 1)
    for each in model.parameters():
        nn.init.zeros_(each)
    both = nn.ModuleDict({"model": model, "average": copy.deepcopy(model).requires_grad_(not is_frozen)})
    optimizer = torch.optim.Adam(both.parameters(), 0.01)
    with quorate.distributed(both, optimizer, "auto", steps=60, workers=2, **settings) as loop:
        for _ in quorate.split_work(range(60)):
            machine.sleep(0.1)
            optimizer.zero_grad()
            (model(torch.randn(8, 4)) - 1).square().mean().backward()
            optimizer.step()
            for new, old in zip(model.parameters(), both.average.parameters(), strict=True) if is_updated else ():
                old.data = 0.9 * old.data + 0.1 * new.data
    return loop.steps


def test_a_moving_average_in_the_optimizer_stops_the_run_with_its_remedy(world):
    for number in range(2):
        world.start(train, number)
    with pytest.raises(QuorateError, match=r"(?s)`average.bias`, which gets no gradient.*requires_grad_"):
        world.run()


@pytest.mark.parametrize("change", [{"is_frozen": True}, {"is_updated": False}])
def test_a_frozen_average_and_an_unused_layer_stop_nothing(world, change):
    for number in range(2):
        world.start(train, number, **change)
    assert world.run() == [60, 60]
