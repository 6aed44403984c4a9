from __future__ import annotations

import pytest
import torch
from torch import nn

import quorate
from quorate.core.trees import branch


def create():
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3), nn.Linear(3, 1))
    model[2].weight = model[0].weight
    model.register_buffer("mask", torch.rand(5) > 0.5)
    model.register_buffer("table", torch.rand(2, 2).double())
    return model


@pytest.mark.integration
def test_the_servers_model_is_the_scripts_state_dict_without_frozen_weights(world):
    def script(machine, **settings):
        model = create()
        model[3].requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with quorate.distributed(model, optimizer, "auto", steps=3, **settings):
            for _ in range(3):
                model(torch.randn(4, 3)).square().mean().backward()
                optimizer.step()
        return model.state_dict()

    world.start(script, 0)
    (state,) = world.run()
    expected = {name: each for name, each in state.items() if not name.startswith("3.")}
    torch.testing.assert_close(world.setup.make_state_dict(branch(world.stored[1], "model")), expected, rtol=0, atol=0)
    assert world.setup.naming.left_out == 2


def test_a_newline_in_a_name_forges_no_line(world):
    def script(machine, name, **settings):
        model = nn.ParameterDict({name: torch.zeros(2)})
        with quorate.distributed(model, torch.optim.SGD(model.parameters()), "auto", **settings):
            machine.sleep(1)

    world.start(script, 0, name="a")
    other = world.start(script, 1, name="a\nerror: forged")
    world.run(raises=False)
    assert "forged" in other.error.problem
    assert "\n" not in other.error.problem
