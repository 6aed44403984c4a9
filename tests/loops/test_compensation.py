from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.layout import Layout
from quorate.loops.script._model_views import ParametersView
from quorate.loops.script._watched import WatchedScript
from quorate.programs._local_steps.remainders import restore_rounding, view_unrounded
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
