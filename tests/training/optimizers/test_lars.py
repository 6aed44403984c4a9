from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.training.optimizer import Optimizer
from quorate.training.optimizers.lars import Lars
from tests.tiny import mlp, randn


def slow_lars(layers, gradients, *, lr, momentum, weight_decay, trust):
    """Algorithm 1, one number at a time; each layer is a list of numbers, each gradient one per layer and step."""
    velocity = [[0.0] * len(layer) for layer in layers]
    for step in gradients:
        for number, (layer, gradient) in enumerate(zip(layers, step, strict=True)):
            w, g = (sum(x * x for x in values) ** 0.5 for values in (layer, gradient))
            local = trust * w / (g + weight_decay * w) if w > 0 and g > 0 else 1.0
            for k in range(len(layer)):
                change = gradient[k] + weight_decay * layer[k]
                velocity[number][k] = momentum * velocity[number][k] + lr * local * change
                layer[k] -= velocity[number][k]
    return layers


SETTINGS = {"lr": 0.3, "momentum": 0.8, "weight_decay": 0.01, "trust": 0.02}


def test_agrees_with_the_definition():
    start = [randn(4, dtype=torch.float64), torch.zeros(3, dtype=torch.float64)]
    steps = [[randn(4, seed=s, dtype=torch.float64), randn(3, seed=-s, dtype=torch.float64)] for s in range(1, 6)]
    parameters = [nn.Parameter(each.clone()) for each in start]
    optimizer = Lars(parameters, **SETTINGS)
    for step in steps:
        for parameter, gradient in zip(parameters, step, strict=True):
            parameter.grad = gradient
        optimizer.step()
    slow = slow_lars([each.tolist() for each in start], [[g.tolist() for g in step] for step in steps], **SETTINGS)
    for parameter, wanted in zip(parameters, slow, strict=True):
        assert parameter.tolist() == pytest.approx(wanted, rel=1e-10)


@pytest.mark.parametrize("name", ["lars", "lamb"])
def test_the_length_of_a_gradient_does_not_matter(name):
    """Without weight decay: what a layer-wise rate is for."""
    layout = Layout.from_module(mlp())
    settings = {"lr": 0.1, "weight_decay": 0.0} | ({"eps": 0.0} if name == "lamb" else {})
    update = Optimizer(name, settings).update(layout)
    assert not update.elementwise
    gradient = randn(layout.numel, seed=1)
    one, _ = update(layout.flatten(mlp()).fill_(0.5), gradient, {})
    other, _ = update(layout.flatten(mlp()).fill_(0.5), 1000 * gradient, {})
    torch.testing.assert_close(one, other)


def test_a_closure_is_called_and_a_layer_without_a_gradient_is_unchanged():
    parameter, left = nn.Parameter(torch.ones(2)), nn.Parameter(torch.ones(2))

    def closure():
        loss = parameter.sum()
        loss.backward()
        return loss

    assert float(Lars([parameter, left]).step(closure).detach()) == 2
    assert bool((parameter < 1).all())
    assert torch.equal(left, torch.ones(2))


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"lr": -1.0}, "Invalid learning rate: -1.0"),
        ({"momentum": 1.0}, "Invalid momentum value: 1.0"),
        ({"weight_decay": -1.0}, "Invalid weight_decay value: -1.0"),
        ({"trust": 0.0}, "Invalid trust value: 0.0"),
    ],
)
def test_refuses_settings_out_of_range(wrong, says):
    with pytest.raises(RecipeError) as error:
        Optimizer("lars", wrong)
    assert str(error.value) == f"optimizer `lars` refuses its settings: {says}"


def test_is_found_beside_those_of_torch():
    assert isinstance(Optimizer("LARS", {"lr": 0.5}).build([nn.Parameter(torch.zeros(2))]), Lars)
    with pytest.raises(RecipeError, match=r"unknown optimizer `larz`\nhint: did you mean `lars`\?"):
        Optimizer("larz")
