from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.layout import Layout
from quorate.exchange.named_buckets import bucket_layout
from quorate.loops.script.compensation import CompensationView
from quorate.loops.script.model_views import ParametersView
from quorate.loops.step.watched import WatchedScript
from quorate.programs.local_steps.remainders import restore_rounding, view_unrounded
from quorate.training.optimizer_trial import Compensation
from tests.loops import optimizers


@pytest.mark.parametrize("kind", [optimizers.Kahan, optimizers.NegativeKahan])
def test_steps_and_merges_below_the_gap_of_bfloat16_add_up(kind):
    model = nn.ParameterList([torch.ones(3, 4, dtype=torch.bfloat16), torch.ones(2, 2)])
    optimizer = kind(model.parameters(), lr=0.003)
    layout = Layout.from_module(nn.ParameterList(each.float() for each in model))
    parameters = ParametersView(layout, list(model), model.get_buffer)
    parameters.compensation = WatchedScript(model, optimizer).view_compensation(layout, list(model))
    view = view_unrounded(parameters, restore_rounding(parameters, {}, torch.device("cpu")))
    for step in range(1, 6):
        view.add_to(slice(0, 16), torch.full((16,), 0.0005 * (step > 1)))
        for each in model:
            each.grad = -torch.ones_like(each)
        optimizer.step()
        exact = torch.full((16,), 0.9995 + 0.0035 * step)
        torch.testing.assert_close(view.read(slice(0, 16), torch.empty(16)), exact)
        assert model[0].flatten().equal(exact[:12].bfloat16())


def test_a_slice_has_each_optimizers_sign_and_zeros_where_nothing_is_kept():
    weights = [torch.ones(3), torch.ones(1), torch.ones(2)]
    shapes = [(str(number), each.shape) for number, each in enumerate(weights)]
    layout = bucket_layout([*shapes, ("running_mean", torch.Size([2]))], torch.float32)
    first = torch.optim.SGD(weights[:2])
    second = torch.optim.SGD(weights[2:])
    view = CompensationView(layout, weights, [(first, Compensation("lost", 1)), (second, Compensation("excess", -1))])
    assert not view.read(slice(1, 8), torch.ones(7)).any()
    lost = first.state[weights[0]]["lost"] = torch.full((3,), 9.0)
    excess = second.state[weights[2]]["excess"] = torch.zeros(2, dtype=torch.bfloat16)
    values = torch.arange(1.0, 8.0)
    view.write(slice(1, 8), values)
    assert (lost.tolist(), excess.tolist()) == ([9, 1, 2], [-4, -5])
    assert values.tolist() == [1, 2, 3, 4, 5, 6, 7]
    assert view.read(slice(2, 8), torch.ones(6)).tolist() == [2, 0, 4, 5, 0, 0]
