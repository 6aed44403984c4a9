import pytest
import torch
from torch import nn

from quorate.core import memory
from quorate.core.layout import Layout
from quorate.training import optimizer


@pytest.mark.parametrize("name", sorted(optimizer._ELEMENTWISE))
def test_a_clipped_step_in_chunks_has_the_bits_of_torch(name, monkeypatch):
    monkeypatch.setattr(memory, "LARGE_MODEL", 0)
    monkeypatch.setattr(optimizer, "_PIECE", 64)
    model = nn.Linear(43, 3)
    layout = Layout.from_module(model)
    parameters = layout.flatten(model).clone()
    chosen = optimizer.Optimizer(name, {"momentum": 0.9} if name == "sgd" else {}, clip_norm=1.0)
    plain = chosen.build(list(model.parameters()))
    state = {}
    for gradient in torch.randn(3, layout.numel, generator=torch.Generator().manual_seed(0)):
        parameters, state = chosen.update(layout)(parameters, gradient, state)
        model.weight.grad, model.bias.grad = layout.views(gradient.clone()).values()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        plain.step()
    assert torch.equal(parameters, layout.flatten(model))
