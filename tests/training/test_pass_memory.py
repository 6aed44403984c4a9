from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.tasks import Task
from quorate.training.pass_memory import NotTraced, trace_evaluation, trace_gradient

WIDTH = 500


def make_task(model: nn.Module) -> Task:
    data = torch.ones(100, 3), torch.ones(100, 1)
    return Task(lambda: model, nn.functional.mse_loss, data, data)


def make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(3, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1))


@pytest.mark.parametrize("device", ["cpu", pytest.param("meta", marks=pytest.mark.integration)])
def test_a_backward_pass_holds_the_output_of_tanh_and_two_gradients_of_its_size(device):
    model, samples = make_model().to(device), 1_000_000
    found = trace_gradient(make_task(model), model, samples)
    assert found.peak == pytest.approx(3 * 4 * WIDTH * samples, rel=0.01)
    assert all(each.grad is None for each in model.parameters())


def test_an_evaluation_holds_the_input_and_the_output_of_tanh():
    model = make_model()
    assert trace_evaluation(make_task(model), model).peak == pytest.approx(2 * 4 * WIDTH * 100, rel=0.01)
    assert model.training


@pytest.mark.integration
def test_a_model_that_branches_on_values_is_not_guessed():
    class Branching(nn.Linear):
        def forward(self, x):
            found = super().forward(x)
            return found if found.sum() > 0 else -found

    model = Branching(3, 1, device="meta")
    with pytest.raises(NotTraced, match="depends on the values of tensors"):
        trace_gradient(make_task(model), model, 4)


@pytest.mark.parametrize("width", [2, 3, 15, 16])
def test_activations_grow_with_the_batch_even_if_a_few_samples_have_the_shape_of_a_weight(width):
    model = nn.Sequential(nn.Linear(3, width), nn.Linear(width, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1))
    assert trace_gradient(make_task(model), model, 10_000).peak == pytest.approx(3 * 4 * WIDTH * 10_000, rel=0.05)
